//! What the screen Curve shows: how the misses of one namespace depend on memory, and which amount the cursor is at.

use dcache_protocol::advice::{Advice, CurvePoint, NamespaceCurve};
use std::time::Duration;

/// How often is asked how misses depend on memory.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Default)]
pub struct CurveView {
    /// Why there is none; none: not asked yet.
    pub advice: Option<Result<Advice, String>>,
    at: Duration,
    /// The namespace by its name, since others come and go. Without one the first is shown.
    namespace: Option<String>,
    /// In parts of the present memory; none: the present one.
    times: Option<f64>,
}

impl CurveView {
    pub fn is_due(&self, now: Duration) -> bool {
        self.advice.is_none() || self.at + POLL_INTERVAL <= now
    }

    pub fn set_advice(&mut self, advice: Result<Advice, String>, at: Duration) {
        (self.advice, self.at) = (Some(advice), at);
    }

    fn curves(&self) -> &[NamespaceCurve] {
        self.advice.as_ref().and_then(|advice| advice.as_ref().ok()).map_or(&[], |advice| &advice.curves)
    }

    pub fn shown(&self) -> Option<&NamespaceCurve> {
        let chosen = self.curves().iter().find(|curve| Some(&curve.namespace) == self.namespace.as_ref());
        chosen.or(self.curves().first())
    }

    pub fn next_namespace(&mut self) {
        let shown = self.shown().map(|curve| curve.namespace.clone());
        let place = self.curves().iter().position(|curve| Some(&curve.namespace) == shown.as_ref());
        let next = place.and_then(|place| self.curves().iter().cycle().nth(place + 1));
        self.namespace = next.map(|curve| curve.namespace.clone());
    }

    /// The size that the cursor is at.
    pub fn chosen(&self) -> Option<&CurvePoint> {
        let times = self.times.unwrap_or(1.0);
        self.shown()?.points.iter().find(|point| point.times == times)
    }

    pub fn step(&mut self, sizes: isize) {
        let Some(curve) = self.shown() else { return };
        let times = self.times.unwrap_or(1.0);
        let place = curve.points.iter().position(|point| point.times == times).unwrap_or_default();
        let next = place.checked_add_signed(sizes).and_then(|next| curve.points.get(next));
        self.times = next.map(|point| point.times).or(self.times);
    }
}
