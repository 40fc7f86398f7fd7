"""The measurements of `loadtest/benchmarks.sh` that combine several programs, and the generator of the benchmarks page."""
