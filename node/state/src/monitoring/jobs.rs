//! Records the outcome of background jobs, so that a job that keeps failing shows in metrics and in `dcache doctor`.

use dcache_protocol::control::{Job, JobStatus};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// The status of each background job that has run.
#[derive(Debug, Default)]
pub struct Jobs(Mutex<BTreeMap<Job, JobStatus>>);

impl Jobs {
    /// Records the result of a run that ended at `unix_ms`. Returns `true` if it failed with a different error than the
    /// previous run, which callers use to log each error once.
    pub fn record(&self, job: Job, unix_ms: u64, result: Result<(), String>) -> bool {
        let mut jobs = self.0.lock();
        let status = jobs.entry(job).or_insert_with(|| JobStatus { name: job.name().into(), ..JobStatus::default() });
        let error = result.err();
        if error.is_none() {
            status.last_success_unix_ms = Some(unix_ms);
        }
        let is_new = error.is_some() && error != status.error;
        status.error = error;
        is_new
    }

    /// Forgets a job that this node no longer runs.
    pub fn remove(&self, job: Job) {
        self.0.lock().remove(&job);
    }

    /// Returns the status of all jobs.
    pub fn statuses(&self) -> Vec<JobStatus> {
        self.0.lock().values().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_keeps_the_time_of_the_last_success() {
        let jobs = Jobs::default();
        assert!(!jobs.record(Job::Persist, 5, Ok(())));
        assert!(jobs.record(Job::Persist, 6, Err("disk full".into())));
        assert!(!jobs.record(Job::Persist, 7, Err("disk full".into())), "the error is not new");
        let failing =
            JobStatus { name: "persist".into(), last_success_unix_ms: Some(5), error: Some("disk full".into()) };
        assert_eq!(jobs.statuses(), [failing]);
    }
}
