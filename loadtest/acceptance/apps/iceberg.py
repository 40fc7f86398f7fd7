"""An Iceberg table, used with credentials that a catalogue would hand out: for a while, and for the table's folder only."""

import json
import os
import sys

import boto3
import pyarrow as pa
from pyiceberg.catalog.sql import SqlCatalog

folder, endpoint = sys.argv[1], os.environ["AWS_ENDPOINT_URL"]
boto3.client("s3").create_bucket(Bucket="lake")
actions = ["s3:GetObject", "s3:PutObject", "s3:DeleteObject"]
use = {"Effect": "Allow", "Action": actions, "Resource": "arn:aws:s3:::lake/tables/*"}
look = {"Effect": "Allow", "Action": "s3:ListBucket", "Resource": "arn:aws:s3:::lake"}
look["Condition"] = {"StringLike": {"s3:prefix": "tables/*"}}
vended = boto3.client("sts").assume_role(
    RoleArn="arn:aws:iam::000000000000:role/any",
    RoleSessionName="job",
    Policy=json.dumps({"Version": "2012-10-17", "Statement": [use, look]}),
)["Credentials"]
for io in ("pyarrow.PyArrowFileIO", "fsspec.FsspecFileIO"):
    catalogue = SqlCatalog(
        io,
        **{
            "uri": f"sqlite:///{folder}/{io}.db",
            "warehouse": f"s3://lake/tables/{io}",
            "py-io-impl": f"pyiceberg.io.{io}",
            "s3.endpoint": endpoint,
            "s3.region": os.environ["AWS_DEFAULT_REGION"],
            "s3.access-key-id": vended["AccessKeyId"],
            "s3.secret-access-key": vended["SecretAccessKey"],
            "s3.session-token": vended["SessionToken"],
        },
    )
    catalogue.create_namespace("farm")
    rows = pa.table({"bale": [1, 2, 3], "field": ["x", "y", "z"]})
    table = catalogue.create_table("farm.bales", schema=rows.schema)
    table.append(rows)
    table.append(rows)
    table.delete("bale = 1")
    assert catalogue.load_table("farm.bales").scan().to_arrow().num_rows == 4
