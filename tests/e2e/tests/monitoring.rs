//! Tests of what a load reports: status, metrics, logs and traces.

pub(crate) mod audit;
mod dashboard;
mod status;
mod terminal;
mod traces;
