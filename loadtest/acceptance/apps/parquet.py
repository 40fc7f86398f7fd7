"""`write` stores a Parquet file of 20 columns in $AWS_BUCKET with pyarrow, and `read` reads one. Both print its sum."""

import os
import random
import sys

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from pyarrow.fs import S3FileSystem


def main(action: str) -> None:
    store = S3FileSystem(endpoint_override=os.environ["AWS_ENDPOINT_URL"])
    path = f"{os.environ['AWS_BUCKET']}/table.parquet"
    if action == "write":
        draw = random.Random(1)
        table = pa.table({f"c{number}": [draw.getrandbits(40) for _ in range(50_000)] for number in range(20)})
        pq.write_table(table, path, filesystem=store)
    else:
        table = pq.read_table(path, columns=["c7"], filesystem=store)
    print(pc.sum(table["c7"]))


if __name__ == "__main__":
    main(sys.argv[1])
