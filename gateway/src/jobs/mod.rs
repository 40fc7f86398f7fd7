//! Background jobs that any gateway may run.

pub mod delivery;
pub mod lifecycle;
pub mod reseal;
