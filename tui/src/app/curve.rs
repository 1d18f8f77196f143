//! State of the Curve screen: the miss ratio curves, and the selected namespace and memory size.

use dcache_protocol::advice::{Advice, CurvePoint, NamespaceCurve};
use std::time::Duration;

/// Interval between polls for the miss ratio curves.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Default)]
pub struct CurveView {
    /// The latest advice or the error from fetching it, or `None` if it has not been fetched yet.
    pub advice: Option<Result<Advice, String>>,
    at: Duration,
    /// The selected namespace, stored by name because the list can change. Defaults to the first one.
    namespace: Option<String>,
    /// The selected memory size as a multiple of the current size. `None` selects the current size.
    times: Option<f64>,
}

impl CurveView {
    pub fn is_due(&self, now: Duration) -> bool {
        self.advice.is_none() || self.at + POLL_INTERVAL <= now
    }

    pub fn set_advice(&mut self, advice: Result<Advice, String>, at: Duration) {
        self.advice = Some(advice);
        self.at = at;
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

    /// Returns the point for the selected memory size.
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
