//! Asks an engine for its first token.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::Child;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

/// Prints the first token of transformers, for the model that its argument names.
pub(super) const TRANSFORMERS: &str = "import sys, transformers
pipeline = transformers.pipeline('text-generation', sys.argv[1])
answer = pipeline('The capital of France is', max_new_tokens=1, do_sample=False, return_full_text=False)
print('token:' + answer[0]['generated_text'], flush=True)";

/// Pause between requests to a server that is not ready.
const POLL: Duration = Duration::from_millis(10);

pub(super) fn free_port() -> Result<u16> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?.port())
}

/// Waits for the line of [`TRANSFORMERS`] if the output is a pipe, and for a completion otherwise. Returns the token.
pub(super) fn wait(engine: &mut Child, port: u16, model: &str) -> Result<String> {
    if let Some(output) = &mut engine.stdout {
        let mut lines = BufReader::new(output).lines().map_while(Result::ok);
        return lines.find_map(|line| Some(line.strip_prefix("token:")?.to_owned())).context("no answer");
    }
    let body =
        json!({"model": model, "prompt": "The capital of France is", "max_tokens": 1, "temperature": 0});
    while engine.try_wait()?.is_none() {
        match post(port, &body.to_string()) {
            // llama.cpp answers with 503 while it loads.
            Ok(response) if !response.starts_with("HTTP/1.1 503") => {
                return token(&response).with_context(|| format!("the engine has answered: {response}"));
            }
            _ => std::thread::sleep(POLL),
        }
    }
    bail!("the engine has ended without an answer")
}

fn post(port: u16, body: &str) -> Result<String> {
    let (mut server, mut response) = (TcpStream::connect(("127.0.0.1", port))?, String::new());
    let head = "Host: localhost\r\nConnection: close\r\nContent-Type: application/json";
    let request =
        format!("POST /v1/completions HTTP/1.1\r\n{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    server.write_all(request.as_bytes())?;
    server.read_to_string(&mut response)?;
    Ok(response)
}

fn token(response: &str) -> Option<String> {
    let body: Value = serde_json::from_str(response.split_once("\r\n\r\n")?.1).ok()?;
    Some(body.pointer("/choices/0/text")?.as_str()?.to_owned())
}
