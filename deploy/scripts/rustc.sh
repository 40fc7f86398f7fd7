#!/usr/bin/env bash
# How `test.sh` has cargo compile our own crates: with the lints, for which a run of their own would read everything once more, and
# optimised where the tests gain more by it than the build loses. Cargo's profiles can't tell a library from its tests.
case " $* " in
*" --crate-name hayloft_"*" --test "*) set -- "$@" -Copt-level=0 ;;
*" --crate-name hayloft_storage "* | *" --crate-name hayloft_proto "* | *" --crate-name hayloft_gateway "*) set -- "$@" -Copt-level=1 ;;
esac
# The compiler's allocator takes huge pages: fewer addresses to look up, which is slow in a virtual machine.
export MALLOC_CONF=thp:always,metadata_thp:always
exec clippy-driver "$@" -Dwarnings
