//! Implements `ossc-agent csi`, the commands that ossc's pods run on Kubernetes.
//!
//! ossc's Helm chart installs the [driver](ossc_driver) on each node. The driver provides models to pods as volumes,
//! through the Container Storage Interface (CSI). `csi node` runs the driver, and `csi status` queries it. The other
//! commands remove the models when the chart is uninstalled.

use std::path::PathBuf;

use super::exit::{self, Exit};
use super::logging;
use super::message::{print_all, print_error, print_result};
use ossc_base::error_chain;
use ossc_config::{LogFormat, LogLevel};
use ossc_driver::{Settings, uninstall};

/// Arguments of the command.
#[derive(Debug, clap::Args)]
pub(super) struct Csi {
    /// Settings of the driver, as the chart writes them
    #[arg(long, value_name = "FILE", default_value = "/etc/ossc/driver/driver.json", global = true)]
    settings: PathBuf,

    #[command(subcommand)]
    task: Task,
}

#[derive(Debug, clap::Subcommand)]
enum Task {
    /// Run the CSI node driver
    Node,
    /// Show all models of this node
    Status,
    /// Delete all of the driver's models from this node, after the driver has exited
    CleanUp,
    /// Wait until no pod uses a volume of the driver; fail after 30 s
    AwaitUnused,
    /// Wait at most 90 s until all nodes have run clean-up, and list those that have not
    AwaitCleanUp,
}

impl Csi {
    pub(super) fn run(self) -> Exit {
        let settings = match Settings::read(&self.settings) {
            Ok(settings) => settings,
            Err(error) => return fail(&error, Exit::USAGE),
        };

        let is_json = settings.config.get("logFormat").is_some_and(|format| format == "json");
        let format = if is_json { LogFormat::Json } else { LogFormat::Human };
        logging::start_on_stderr(LogLevel::Info, format);

        exit::block_on(async {
            let result = match self.task {
                Task::Node => ossc_driver::run(settings).await,
                // Ignore a failure to print, because the output may be a pipe that its reader has closed.
                Task::Status => ossc_driver::status(&settings).await.map(|text| drop(print_all(text))),
                Task::CleanUp => uninstall::clean_up(&settings).await,
                Task::AwaitUnused => uninstall::await_unused(&settings).await,
                Task::AwaitCleanUp => uninstall::await_clean_up(&settings).await.map(print_result),
            };
            match result {
                Ok(()) => Exit::SUCCESS,
                Err(error) => fail(&error, Exit::INTERNAL),
            }
        })
    }
}

fn fail(error: &ossc_driver::Error, exit: Exit) -> Exit {
    print_error(error_chain(error));
    exit
}
