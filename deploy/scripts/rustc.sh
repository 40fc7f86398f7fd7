#!/usr/bin/env bash
# How `test.sh` has cargo compile our own crates: with the lints, for which a run of their own would read everything once more, and
# optimised where the tests gain more by it than the build loses. Cargo's profiles can't tell a library from its tests.
case " $* " in
*" --crate-name hayloft_"*" --test "*) set -- "$@" -Copt-level=0 ;;
*" --crate-name hayloft_storage "* | *" --crate-name hayloft_proto "*) set -- "$@" -Copt-level=1 ;;
esac
exec clippy-driver "$@" -Dwarnings
