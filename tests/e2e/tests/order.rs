//! Tests of the order in which bytes are fetched and read ahead.

mod demand_first;
mod engines;
mod learned;
mod warm;
