//! Tests of the peer exchange in simulated clusters.

mod cluster;
#[cfg(test)]
mod tests {
    mod paths;
    mod simulated_cluster;
}
