//! Arguments of `dcache metrics`, which sets up monitoring with Prometheus and Grafana.

use clap::Subcommand;

#[derive(Clone, Copy, Debug, Subcommand)]
pub enum MetricsVerb {
    /// List the metrics that the responding node currently exports, with descriptions
    List,
    /// Print a prometheus.yml section that scrapes every node
    Scrape {
        /// Print only the job entry, for a prometheus.yml that already has a scrape_configs section
        #[arg(long)]
        job_only: bool,
    },
    /// Print Prometheus alerting rules, which use the same check ids as dcache doctor
    Alerts,
    /// Print a Grafana dashboard as JSON, ready to import
    Grafana,
}
