//! Gives every test build the same features, so that `cargo test -p CRATE` reuses what `cargo test` has compiled.
//!
//! Cargo enables only the features that the selected packages ask for, and compiles a dependency again for each combination. This crate has
//! no code. It depends on the libraries of the whole workspace, and every crate with tests has it as a dev-dependency, which keeps it out of
//! the program that users build. `deploy/scripts/tidy.py` names a library that is missing here.
