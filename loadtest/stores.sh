#!/usr/bin/env bash
# Links the programs of other stores into one folder, for `hayloft-loadtest beside` and the migration tests.
#
#     loadtest/stores.sh [FOLDER] [garage] [minio] [seaweedfs] [mc]
#
# The defaults are target/stores and all four; `mc` is MinIO's client. A program on PATH is used as it is. The others are
# installed from conda-forge with micromamba, once. What is unavailable is listed at the end and does not stop the rest.
# The variables below choose the versions to install.
set -euo pipefail

GARAGE=${GARAGE:-2.2.0}
MINIO=${MINIO:-2025.01.20.14.49.07}
SEAWEEDFS=${SEAWEEDFS:-4.18}
MC=${MC:-2025.08.13.08.35.41}

folder=$(realpath -m "${1:-$(dirname "$0")/../target/stores}")
shift || true
[ $# -gt 0 ] || set -- garage minio seaweedfs mc
mkdir -p "$folder"

missing=()
peers=
for store; do
    case $store in
        garage) program=garage package=garage=$GARAGE ;;
        minio) program=minio package=minio-server=$MINIO ;;
        seaweedfs) program=weed package=seaweedfs=$SEAWEEDFS ;;
        mc) program=mc package=minio-client=$MC ;;
        *) echo "unknown store \"$store\": choose garage, minio, seaweedfs or mc" >&2; exit 2 ;;
    esac
    path=$(command -v "$program" || true)
    # Midnight Commander is also called `mc`.
    if [ "$store" = mc ] && [ -n "$path" ] && [[ $("$path" --version 2>&1) != *MinIO* ]]; then
        path=
    fi
    if [ -z "$path" ]; then
        prefix=$folder/conda/${package/=/-}
        path=$prefix/bin/$program
        if [ ! -x "$path" ]; then
            if ! command -v micromamba >/dev/null; then
                missing+=("$store: put \`$program\` on PATH, or install micromamba")
                continue
            fi
            if ! micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge "$package" >"$folder/$store.log" 2>&1; then
                missing+=("$store: $package could not be installed: see $folder/$store.log")
                continue
            fi
        fi
    fi
    [ "$path" -ef "$folder/$store" ] || ln -sfn "$(realpath "$path")" "$folder/$store"
    echo "$store is $path"
    [ "$store" = mc ] || peers+=" --peer $store=$folder/$store"
done

[ -z "$peers" ] || echo "ready: hayloft-loadtest beside$peers"
if [ ${#missing[@]} -gt 0 ]; then
    printf 'not available: %s\n' "${missing[@]}" >&2
    exit 1
fi
