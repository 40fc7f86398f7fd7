//! Tests of the keys and of block encryption.
