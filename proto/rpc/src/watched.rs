//! The released name of [`hayloft_common::watch::Sender`].

pub use hayloft_common::watch::Sender as Watched;
