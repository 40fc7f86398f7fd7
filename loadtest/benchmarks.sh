#!/usr/bin/env bash
# Takes every measurement on the benchmarks page (docs/benchmarks.md), in about an hour. Needs root and an idle machine.
#
#     loadtest/benchmarks.sh [SECTION...]
#
# The sections are the functions in `sections` below; the default is all. Each writes its tables to target/benchmarks/SECTION.txt.
# The last one, `page`, measures nothing: it regenerates the page's marked tables, its charts and the README's headline from the JSON files there.
# HAYLOFT_BIN names a directory with programs that are already built, HAYLOFT_STORES one that stores.sh has filled, and
# HAYLOFT_RESULTS another directory for the results. HAYLOFT_BLOCKS sets the size of a node in `full_node` and `large_node`.
set -euo pipefail
cd "$(dirname "$0")/.."

sections=(home_links distance distant_reads background thin_uplink slow_clients reverse_proxies photos retire memory stores one_node tls block_size encryption one_client contention writes migration wan outage recovery extract restore restore_prefix recently_deleted full_node large_node page)
results=$(realpath -m "${HAYLOFT_RESULTS:-target/benchmarks}")
work=$(mktemp -d)
clusters=()

if [ -z "${HAYLOFT_BIN:-}" ] && [ "$*" != page ]; then
    # Without the simulator, which would give the daemons test features.
    cargo build --profile lto --locked -p hayloft -p hayloft-loadtest --no-default-features --features jemalloc
fi
[ -n "${HAYLOFT_STORES:-}" ] || [ "$*" = page ] || loadtest/stores.sh target/stores garage minio seaweedfs
PATH=${HAYLOFT_BIN:-$PWD/target/lto}:$PATH
peers=${HAYLOFT_STORES:-$PWD/target/stores}

# Starts a cluster in $work/$1, with the further arguments of `hayloft dev`. Its cluster file is $work/$1.json.
start_cluster() {
    rm -f "$work/$1.json"
    hayloft dev --dir "$work/$1" --json "$work/$1.json" "${@:2}" >"$work/$1.log" 2>&1 &
    clusters+=($!)
    until [ -s "$work/$1.json" ]; do
        kill -0 $! || { cat "$work/$1.log" >&2; exit 1; }
        sleep 0.2
    done
    hayloft --cluster "$work/$1.json" recovery-points enable >/dev/null
}

stop_clusters() {
    [ ${#clusters[@]} = 0 ] || { kill "${clusters[@]}"; wait "${clusters[@]}"; } || true
    clusters=()
}

clean_up() {
    stop_clusters
    ! mountpoint -q "$work/device" || umount "$work/device"
    rm -rf "${work:?}"/*
    sync
}
trap 'clean_up; rmdir "$work"' EXIT

# Prints field $2 of the S3 access of cluster $1; of a list, the first entry.
s3_field() {
    python3 -c 'import json, sys; v = json.load(sys.stdin)["s3"][sys.argv[1]]; print(v[0] if isinstance(v, list) else v)' "$2" <"$work/$1.json"
}

# Runs a command of acceptance/benchmarks.
python_section() {
    PYTHONPATH=loadtest/acceptance python3 -m benchmarks "$1" "$results" "${@:2}"
}

# The TCP settings that the manual recommends for distant sites, as options.
mapfile -t tuned < <(sed -n 's/^\(net[^ ]*\) = /--sysctl=\1=/p' deploy/sysctl/60-hayloft.conf)

home_links() { PATH=$peers:$PATH python_section home_links; }
distance() { python_section distance "${tuned[@]}"; }
thin_uplink() { python_section thin_uplink "${tuned[@]}"; }
# These three need boto3, pyarrow, the AWS CLI and the proxies, which `deploy/scripts/test.sh` installs.
test_tools=$PWD/.venv/bin:$PWD/target/proxies/usr/sbin:$PWD/target/proxies/usr/bin:$PWD/target/proxies/traefik/bin
background() { PATH=$test_tools:$PATH python_section background "${tuned[@]}"; }
distant_reads() { PATH=$test_tools:$peers:$PATH python_section distant_reads "${tuned[@]}"; }
slow_clients() { PATH=$test_tools:$peers:$PATH python_section slow_clients; }
reverse_proxies() { PATH=$test_tools:$PATH python_section reverse_proxies; }
photos() { python_section photos; }
memory() { python_section memory; }
tls() { python_section tls; }
extract() { python_section extract; }
restore() { python_section restore; }
restore_prefix() { python_section restore_prefix; }
retire() { python_section retire; }
recently_deleted() { python_section recently_deleted; }
full_node() { python_section full_node; }
large_node() { python_section large_node; }
page() { python_section page; }

# Compares all stores with $2 copies, and saves the result as $1.json.
# No warm-up: the requests in flight at its end would use measured time without being counted, which penalises the slower stores.
compare_stores() {
    rm -f "$results/$1.json"
    hayloft-loadtest beside --unencrypted --peer garage="$peers/garage" --peer minio="$peers/minio" --peer seaweedfs="$peers/seaweedfs" \
        --copies "$2" --seconds 1.3 --warm-up 0 --medium-count 4 --list-keys 2000 --only put/,get/1KiB,64MiB,list --json "$results/$1.json"
}

stores() { compare_stores stores 3; }
one_node() { compare_stores one_node 1; }

block_size() {
    local size
    for size in 1MiB 4MiB; do
        start_cluster $size
        stop_clusters
        sed -i "1i block_size = \"$size\"" "$work/$size/gateway1/config.toml"
    done
    start_cluster 1MiB
    start_cluster 4MiB
    for size in 1MiB 4MiB 4MiB 1MiB 1MiB 4MiB; do
        echo "block_size = $size"
        hayloft-loadtest bench --cluster "$work/$size.json" --only 64MiB --medium-count 4 --keep
    done
}

encryption() {
    hayloft-loadtest beside --unencrypted --rounds 5 --seconds 1 --warm-up 0.3 --medium-count 4 --list-keys 3000 \
        --only put/1KiB,get/1KiB,head/1KiB,MiB,list,k2v/insert,k2v/read
}

one_client() {
    start_cluster cluster
    hayloft-loadtest bench --cluster "$work/cluster.json" --seconds 2 --warm-up 0.5 --concurrency 1 --only put/,get/,k2v
    hayloft-loadtest bench --cluster "$work/cluster.json" --seconds 2 --warm-up 0.5 --concurrency 64 --only k2v
}

contention() {
    hayloft-loadtest race --rounds 200 --hot-seconds 10 --seed 6
}

# Counted at a loop device, which nothing else uses, so that the file system's journal is included.
writes() {
    local preallocate device
    for preallocate in never always; do
        truncate --size 8G "$work/image"
        mkfs.ext4 -q -E lazy_itable_init=0,lazy_journal_init=0 "$work/image"
        mkdir "$work/device"
        mount -o loop "$work/image" "$work/device"
        device=$(basename "$(findmnt --noheadings --output SOURCE "$work/device")")
        start_cluster device/cluster --storage 1
        stop_clusters
        sed -i "1i data_preallocate = \"$preallocate\"" "$work/device/cluster/storage1/config.toml"
        start_cluster device/cluster --storage 1
        echo "data_preallocate = $preallocate"
        cp "$work/device/cluster.json" "$work/cluster.json"
        hayloft-loadtest writes --cluster "$work/cluster.json" --device "$device"
        clean_up
    done
}

# Fills a one-node cluster by the arguments of `bench`, and times its migration into a cluster of three copies.
migrate() {
    local began
    start_cluster old --storage 1
    start_cluster new
    hayloft-loadtest bench --cluster "$work/old.json" --keep "$@" >/dev/null
    hayloft --cluster "$work/new.json" bucket create migrated >/dev/null
    began=$EPOCHREALTIME
    HAYLOFT_OTHER_SECRET=$(s3_field old secret_key) hayloft --cluster "$work/new.json" bucket origin set migrated \
        --url "$(s3_field old endpoints)" --remote-bucket "$(s3_field old bucket)" --region "$(s3_field old region)" \
        --key "$(s3_field old access_key)" >/dev/null
    until hayloft --cluster "$work/new.json" bucket origin status migrated --json | grep -q '"filled": *true'; do
        sleep 0.2
    done
    awk "BEGIN { printf \"migrated in %.1f s\n\", $EPOCHREALTIME - $began }"
    hayloft --cluster "$work/new.json" bucket origin status migrated | grep Fetched
    clean_up
}

migration() {
    migrate --only list --list-keys 10000
    migrate --only upload/64MiB --medium-count 16
}

wan_3dc() {
    hayloft-loadtest wan --topology 3dc --sysctl net.ipv4.tcp_slow_start_after_idle=0 "$@"
}

wan() {
    wan_3dc --workload latency --calls 20 --small --peer garage="$peers/garage" --peer minio="$peers/minio" --json "$results/wan.json"
    wan_3dc --workload bytes --calls 10
}

outage() {
    wan_3dc --workload mixed --rate 50 --seconds 60 --event "15s cut dc2" --event "45s heal dc2"
}

recovery() {
    hayloft-loadtest scenario lost-disk --mib 1024 --seed 1
    hayloft-loadtest scenario dead-node lost-zone power-cut --seed 1
}

mkdir -p "$results"
[ $# -gt 0 ] || set -- "${sections[@]}"
for section; do
    [[ " ${sections[*]} " = *" $section "* ]] || { echo "unknown section \"$section\": choose from ${sections[*]}" >&2; exit 2; }
    printf '\n== %s (%(%H:%M:%S)T)\n' "$section" -1
    # Not a pipeline, which would hide the section's clusters from `clean_up`.
    "$section" > >(tee "$results/$section.txt")
    clean_up
done
