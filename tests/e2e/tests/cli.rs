//! Tests of settings, error messages, `doctor` and the commands of the manual.

mod agent_guide;
mod doctor;
mod error_form;
mod errors;
mod manual;
mod settings;
