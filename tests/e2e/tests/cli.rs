//! Tests of settings, error messages, `doctor` and the commands of the manual.

mod doctor;
mod errors;
mod manual;
mod settings;
