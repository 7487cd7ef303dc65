//! The command `ossc-agent manifest`, which creates keys, and creates and checks manifests.
//!
//! Nodes can fetch the blocks of a model from each other, and a malicious node could forge a block. So the model's
//! publisher signs a [manifest](ossc_peer::manifest).

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::exit::{self, Exit};
use super::message::print_result;
use super::verify;
use crate::agent;
use ossc_base::ByteSize;
use ossc_config::AccessFlags;
use ossc_peer::manifest;

/// The subcommands.
#[derive(Debug, Subcommand)]
pub(super) enum Manifest {
    /// Create a key pair: manifest-key.pem signs manifests and stays with the publisher of the model,
    /// manifest-public.pem goes to every node
    NewKey {
        /// Output directory
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
    },
    /// Read every file of a complete model, compare it with the bucket, and sign the hashes of its blocks
    Create(Box<Create>),
    /// Compare the files of a model with a manifest, without requests to the store
    Verify {
        /// The manifest
        #[arg(long, value_name = "FILE")]
        manifest: PathBuf,
        /// PEM file of the public key that the signature must match
        #[arg(long, value_name = "FILE")]
        public_key: PathBuf,
        /// Directory of the model
        #[arg(long, value_name = "DIR")]
        model_dir: PathBuf,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

/// Arguments of `manifest create`. The block size must be that of the nodes' agents.
#[derive(Debug, Args)]
#[command(mut_arg("block_size", |flag| flag.hide(false)))]
pub(super) struct Create {
    /// PEM file of the private key
    #[arg(long, value_name = "FILE")]
    key: PathBuf,

    /// Output file for the manifest
    #[arg(long, value_name = "FILE")]
    out: PathBuf,

    #[command(flatten)]
    access: AccessFlags,
}

impl Manifest {
    pub(super) fn run(self) -> Exit {
        match self {
            Self::NewKey { dir } => match manifest::make_keys(&dir) {
                Ok(()) => Exit::SUCCESS,
                Err(error) => exit::report(&agent::Error::from(error), exit::NO_LOG_ON_STDERR),
            },
            Self::Create(create) => create.run(),
            Self::Verify { manifest, public_key, model_dir, json } => {
                match agent::manifest::check(&manifest, &public_key, &model_dir) {
                    Ok(report) => verify::print_report(&report, json),
                    Err(error) => exit::report(&error, exit::NO_LOG_ON_STDERR),
                }
            }
        }
    }
}

impl Create {
    fn run(self) -> Exit {
        // The files are compared with the bucket, so the settings are read as for the command `verify`.
        let config = match verify::resolve_access(self.access) {
            Ok(config) => config,
            Err(exit) => return exit,
        };
        match agent::manifest::create(&config, &self.key, &self.out) {
            Ok(made) => {
                print_result(format_args!(
                    "{}: {} blocks of {} files, {}, signed",
                    self.out.display(),
                    made.blocks,
                    made.files,
                    ByteSize(made.bytes)
                ));
                Exit::SUCCESS
            }
            Err(error) => exit::report(&error, exit::LOG_ON_STDERR),
        }
    }
}
