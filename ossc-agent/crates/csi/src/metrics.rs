//! Serves the metrics of all models on a Kubernetes node at one port.
//!
//! The driver runs several agents. Each agent reports its own metrics. This server merges them, so that Prometheus has
//! to scrape only one address on each node.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::CONTENT_TYPE;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::accept::next_connection;

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// Maximum number of connections that are served at the same time. Each connection carries one request.
const MAX_CONNECTIONS: usize = 32;
/// Maximum lifetime of a connection. Prometheus itself waits 10 s for a scrape.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Answers requests for `/metrics`. `collect` returns the name of each agent together with that agent's metrics.
pub async fn serve(
    listener: TcpListener,
    collect: impl AsyncFn() -> Vec<(String, String)> + Clone + 'static,
) -> ! {
    let mut connections = JoinSet::new();
    loop {
        // At the limit, wait for a connection to end before accepting another.
        if connections.len() >= MAX_CONNECTIONS {
            connections.join_next().await;
        }

        // The first argument names the client in the log.
        let socket = next_connection("Prometheus", async || listener.accept().await).await;
        let collect = collect.clone();
        connections.spawn_local(async move {
            let service = service_fn(|request: Request<_>| {
                let collect = collect.clone();
                let is_metrics_path = request.uri().path() == "/metrics";
                async move {
                    if is_metrics_path {
                        let text = merge(&collect().await);
                        return Response::builder()
                            .header(CONTENT_TYPE, OPEN_METRICS)
                            .body(Full::<Bytes>::from(text));
                    }
                    Response::builder()
                        .status(StatusCode::NOT_FOUND)
                        .body(Full::from("Not found. This server has /metrics.\n"))
                }
            });

            let connection =
                http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(socket), service);
            // Ignore a failure, because Prometheus itself reports a failed scrape.
            tokio::time::timeout(TIMEOUT, connection).await.ok();
        });
    }
}

/// The lines of one metric family.
#[derive(Default)]
struct Family<'a> {
    /// The lines that begin with `#`, without duplicates.
    descriptions: Vec<&'a str>,
    samples: String,
}

/// Merges the metrics of all agents into one text. Each agent's name becomes the label `instance` of its samples.
///
/// The texts cannot simply be concatenated, because OpenMetrics allows each metric family only once.
fn merge(agents: &[(String, String)]) -> String {
    let mut families = BTreeMap::<&str, Family<'_>>::new();
    for (name, text) in agents {
        let escaped_name = name.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
        let label = format!("instance=\"{escaped_name}\"");

        let mut family = "";
        for line in text.lines().filter(|line| *line != "# EOF") {
            // A line such as `# TYPE NAME counter` names the family to which the following samples belong.
            let described_family = line.strip_prefix("# ").and_then(|line| line.split(' ').nth(1));
            family = described_family.unwrap_or(family);
            let Family { descriptions, samples } = families.entry(family).or_default();

            if described_family.is_some() {
                if !descriptions.contains(&line) {
                    descriptions.push(line);
                }
            } else if let Some((metric, rest)) = line.find(['{', ' ']).map(|end| line.split_at(end)) {
                // Insert the label. `metric` is the sample's name, and `rest` is everything after the name:
                //   NAME{} 1       becomes  NAME{instance="AGENT"} 1
                //   NAME{a="b"} 1  becomes  NAME{instance="AGENT",a="b"} 1
                //   NAME 1         becomes  NAME{instance="AGENT"} 1
                let after_label = match rest.strip_prefix('{') {
                    Some(rest) if rest.starts_with('}') => rest.to_owned(),
                    Some(rest) => format!(",{rest}"),
                    None => format!("}}{rest}"),
                };
                // Writing to a String cannot fail.
                writeln!(samples, "{metric}{{{label}{after_label}").ok();
            }
        }
    }

    // Write each family once: first its descriptions, and then the samples of all agents.
    let texts = families.into_values().map(|family| family.descriptions.join("\n") + "\n" + &family.samples);
    texts.chain(["# EOF\n".to_owned()]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_family_stands_once_with_the_samples_of_all_agents() {
        let one = "# HELP a A.\n# TYPE a counter\na_total 1\n# TYPE b gauge\nb{x=\"y z\"} 2\n# EOF\n";
        let other = "# HELP a A.\n# TYPE a counter\na_total{} 3\n# EOF\n";
        let agents = [("n/one", one), ("n/\"", other)].map(|(name, text)| (name.to_owned(), text.to_owned()));
        let merged = "# HELP a A.\n# TYPE a counter\na_total{instance=\"n/one\"} 1\na_total{instance=\"n/\\\"\"} 3\n\
                      # TYPE b gauge\nb{instance=\"n/one\",x=\"y z\"} 2\n# EOF\n";
        assert_eq!(merge(&agents), merged);
        assert_eq!(merge(&[]), "# EOF\n");
    }
}
