//! Stand-alone test server for OSS, S3, Azure and model hubs, with fault injection.
//!
//! It implements the part of both protocols that is needed for reading: ListObjectsV2, HeadObject, GetObjectMeta,
//! GetObject with ranges and conditions, signatures V4 and V1, and the services that issue credentials. It shares no
//! code with the agent, because a mistake in shared code would be on both sides, and no test would find it. Tests run
//! the server in their own process:
//!
//! ```
//! use oss_server::{Config, Fault, Object, Rule, Server};
//!
//! let server = Server::start(Config::default())?;
//! server.put("models/a.bin", Object::synthetic(1, 700 << 30));
//! server.faults().add(Rule::new(Fault::Short { after: 1000 }).key("models/*").nth(2));
//! server.set_rate(100_000_000);
//! println!("{} has {} requests", server.endpoint(), server.log().entries().len());
//! # anyhow::Ok(())
//! ```
//!
//! The program `oss-server` runs the same server for the demo and the benches.
//!
//! `server` accepts connections, and `connection` handles the requests of one connection. `request` parses a request,
//! `service` creates the response with `address`, `faults`, `auth`, `list`, `get` and `metadata`, and `send` sends it
//! after the delay of `distance` and within the limits of `rate`.

mod address;
mod auth;
mod azure;
mod checksum;
mod clock;
mod config;
mod connection;
mod content;
mod dialect;
mod distance;
mod error;
mod faults;
mod get;
mod hub;
mod list;
mod log;
mod metadata;
mod oauth;
mod objects;
mod range;
mod rate;
mod registry;
mod request;
mod response;
mod send;
mod server;
mod service;
mod stream;
mod sync;
pub mod synthetic;
mod tls;
mod xet;
mod xml;

pub use auth::{Authorization, Keys};
pub use azure::{AZURE_ACCOUNT, azure_key, azure_sas};
pub use checksum::Algorithm;
pub use config::{ACCESS_KEY_ID, ACCESS_KEY_SECRET, AccessKey, Config, MetadataConfig};
pub use dialect::Dialect;
pub use distance::Distance;
pub use faults::{Fault, Faults, Rule, RuleHandle};
pub use hub::{HubConfig, StorageAddress};
pub use log::{Entry, Log, Operation, ReplyState};
pub use metadata::Metadata;
pub use oauth::OAUTH_CLIENT;
pub use objects::Object;
pub use server::Server;
pub use xet::XetServer;
