//! Health, metrics, logs and key usage.

mod health;
mod http;
mod key_usage;
mod latency;
mod metrics;
mod node_logs;
mod otlp;
mod unwritable_logs;
