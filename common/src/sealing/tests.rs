//! Tests of sealed rows.
