//! Tests of settings, error messages, `doctor` and the commands of the manual.

mod agent_guide;
mod doctor;
mod errors;
mod manual;
mod settings;
