//! Prints docs/reference/cli.md.

fn main() {
    print!("{}", ossc_agent::cli::reference(ossc_agent::cli::command()));
}
