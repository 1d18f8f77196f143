//! Geospatial commands.
//!
//! A geospatial index is a sorted set whose scores are geohashes (Gustavo Niemeyer, 2008): 26 bits of longitude
//! interleaved with 26 bits of latitude. A search picks a cell size at which the nine cells around the center cover the
//! search area. It scans the score range of each cell and measures each member's distance on a sphere, using the same
//! Earth radius as Redis.

use super::collection::{bytes_needed, error, is, parse_double};
use super::sorted_set::{Adding, store};
use crate::Context;
use crate::number::parse_integer;
use dcache_engine::{Kind, SortedSetRef};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::{Reply, Version};

const LONGITUDE_MAX: f64 = 180.0;
const LATITUDE_MAX: f64 = 85.051_128_78;
const EARTH_RADIUS_M: f64 = 6_372_797.560_856;
const MERCATOR_MAX: f64 = 20_037_726.37;
const STEPS: u32 = 26;

#[derive(Clone, Copy, Debug, PartialEq)]
struct Coordinates {
    longitude: f64,
    latitude: f64,
}

/// A geohash cell: `steps` bits of each coordinate, interleaved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct GeoCell {
    bits: u64,
    steps: u32,
}

/// Spreads the bits of `value` over the even bit positions of the result.
fn spread(value: u32) -> u64 {
    let mut x = u64::from(value);
    x = (x | x << 16) & 0x0000_ffff_0000_ffff;
    x = (x | x << 8) & 0x00ff_00ff_00ff_00ff;
    x = (x | x << 4) & 0x0f0f_0f0f_0f0f_0f0f;
    x = (x | x << 2) & 0x3333_3333_3333_3333;
    (x | x << 1) & 0x5555_5555_5555_5555
}

fn gather(x: u64) -> u32 {
    let mut x = x & 0x5555_5555_5555_5555;
    x = (x | x >> 1) & 0x3333_3333_3333_3333;
    x = (x | x >> 2) & 0x0f0f_0f0f_0f0f_0f0f;
    x = (x | x >> 4) & 0x00ff_00ff_00ff_00ff;
    x = (x | x >> 8) & 0x0000_ffff_0000_ffff;
    (x | x >> 16) as u32
}

fn encode_within(place: Coordinates, steps: u32, latitude_max: f64) -> GeoCell {
    let part = |value: f64, max: f64| ((value + max) / (2.0 * max) * (1u64 << steps) as f64) as u32;
    let latitude = part(place.latitude, latitude_max);
    let longitude = part(place.longitude, LONGITUDE_MAX);
    GeoCell { bits: spread(latitude) | spread(longitude) << 1, steps }
}

fn encode(place: Coordinates, steps: u32) -> GeoCell {
    encode_within(place, steps, LATITUDE_MAX)
}

impl GeoCell {
    /// Returns the cell's south-west and north-east corners.
    fn area(self) -> (Coordinates, Coordinates) {
        let scale = (1u64 << self.steps) as f64;
        let latitude = f64::from(gather(self.bits));
        let longitude = f64::from(gather(self.bits >> 1));

        let at = |part: f64, max: f64| -max + part / scale * (2.0 * max);
        let corner = |more: f64| Coordinates {
            longitude: at(longitude + more, LONGITUDE_MAX),
            latitude: at(latitude + more, LATITUDE_MAX),
        };
        (corner(0.0), corner(1.0))
    }

    fn center(self) -> Coordinates {
        let (least, most) = self.area();
        let middle = |one: f64, other: f64, max: f64| ((one + other) / 2.0).clamp(-max, max);
        Coordinates {
            longitude: middle(least.longitude, most.longitude, LONGITUDE_MAX),
            latitude: middle(least.latitude, most.latitude, LATITUDE_MAX),
        }
    }

    fn moved(self, x: i64, y: i64) -> GeoCell {
        let mask = ((1u64 << self.steps) - 1) as i64;
        let longitude = (i64::from(gather(self.bits >> 1)) + x) & mask;
        let latitude = (i64::from(gather(self.bits)) + y) & mask;
        GeoCell { bits: spread(latitude as u32) | spread(longitude as u32) << 1, ..self }
    }

    /// Returns the half-open range of scores that fall in this cell.
    fn scores(self) -> (f64, f64) {
        let shift = 2 * (STEPS - self.steps);
        ((self.bits << shift) as f64, ((self.bits + 1) << shift) as f64)
    }
}

fn place_of(score: f64) -> Coordinates {
    GeoCell { bits: score as u64, steps: STEPS }.center()
}

fn distance(one: Coordinates, other: Coordinates) -> f64 {
    let latitude = one.latitude.to_radians();
    let other_latitude = other.latitude.to_radians();
    let v = ((other.longitude.to_radians() - one.longitude.to_radians()) / 2.0).sin();
    if v == 0.0 {
        return EARTH_RADIUS_M * (other_latitude - latitude).abs();
    }

    let u = ((other_latitude - latitude) / 2.0).sin();
    let a = u * u + latitude.cos() * other_latitude.cos() * v * v;
    2.0 * EARTH_RADIUS_M * a.sqrt().asin()
}

fn unit_of(arg: &[u8]) -> Result<f64, WireError> {
    match arg {
        _ if is(arg, "m") => Ok(1.0),
        _ if is(arg, "km") => Ok(1000.0),
        _ if is(arg, "ft") => Ok(0.3048),
        _ if is(arg, "mi") => Ok(1609.34),
        _ => Err(error("unsupported unit provided. please use M, KM, FT, MI")),
    }
}

fn parse_place(longitude: &[u8], latitude: &[u8]) -> Result<Coordinates, WireError> {
    let number = |text: &[u8]| parse_double(text).ok_or(WireError::NotFloat);
    let place = Coordinates { longitude: number(longitude)?, latitude: number(latitude)? };
    let is_within = |value: f64, max: f64| (-max..=max).contains(&value);
    if !is_within(place.longitude, LONGITUDE_MAX) || !is_within(place.latitude, LATITUDE_MAX) {
        let Coordinates { longitude, latitude } = place;
        return Err(error(format!("invalid longitude,latitude pair {longitude:.6},{latitude:.6}")));
    }
    Ok(place)
}

/// Formats a distance as Redis does.
fn distance_text(value: f64) -> String {
    format!("{value:.4}")
}

/// Implements `GEOADD key [NX|XX] [CH] longitude latitude member [...]`.
pub fn geoadd(context: &mut Context<'_>) -> Result<(), WireError> {
    let mut adding = Adding::default();
    let mut at = 2;
    while let Some(arg) = context.args.get(at) {
        match () {
            _ if is(arg, "nx") => adding.if_absent = true,
            _ if is(arg, "xx") => adding.if_present = true,
            _ if is(arg, "ch") => adding.returns_changed = true,
            _ => break,
        }
        at += 1;
    }

    let rest = context.args.from(at);
    if rest.is_empty() || !rest.len().is_multiple_of(3) || (adding.if_absent && adding.if_present) {
        return Err(WireError::Syntax);
    }

    let element = |at: usize| -> Result<(f64, &[u8]), WireError> {
        let cell = encode(parse_place(&rest[at], &rest[at + 1])?, STEPS);
        Ok((cell.bits as f64, rest.get(at + 2).unwrap_or_default()))
    };
    let elements: Vec<(f64, &[u8])> = (0..rest.len()).step_by(3).map(element).collect::<Result<_, _>>()?;

    let reserve = bytes_needed(elements.iter().map(|element| element.1));
    let (new, changed) = context
        .edit(context.arg(1), Kind::SortedSet, reserve, Adding::event_names, |set| adding.put_all(set, &elements))?;

    let count = if adding.returns_changed { new + changed } else { new };
    context.reply.integer(count as i64);
    Ok(())
}

/// Implements `GEOPOS key [member ...]`.
pub fn geopos(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let mut guard = context.lock(key);
    let set = context.sorted_set(&mut guard, key)?;

    context.reply.array(context.args.len() - 2);
    for member in context.args.iter().skip(2) {
        match set.and_then(|set| set.score(member)) {
            Some(score) => coordinates(&mut context.reply, place_of(score)),
            None => context.reply.null_array(),
        }
    }
    Ok(())
}

/// Writes coordinates as Redis does: up to 17 decimals without trailing zeros, typed as doubles in RESP3.
fn coordinates(reply: &mut Reply<'_>, place: Coordinates) {
    reply.array(2);
    for value in [place.longitude, place.latitude] {
        let text = format!("{value:.17}");
        let text = if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { &text };
        match reply.version() {
            Version::Resp2 => reply.bulk(text),
            Version::Resp3 => reply.raw(format!(",{text}\r\n").as_bytes()),
        }
    }
}

/// Implements `GEODIST key member1 member2 [M|KM|FT|MI]`.
pub fn geodist(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let unit = match context.args.len() {
        4 => 1.0,
        5 => unit_of(context.arg(4))?,
        _ => return Err(WireError::Syntax),
    };

    let mut guard = context.lock(key);
    let set = context.sorted_set(&mut guard, key)?;
    let place = |at: usize| set.and_then(|set| set.score(&context.args[at])).map(place_of);
    match (place(2), place(3)) {
        (Some(one), Some(other)) => context.reply.bulk(distance_text(distance(one, other) / unit)),
        _ => context.reply.null(),
    }
    Ok(())
}

/// Implements `GEOHASH key [member ...]`.
pub fn geohash(context: &mut Context<'_>) -> Result<(), WireError> {
    const ALPHABET: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
    let key = context.arg(1);
    let mut guard = context.lock(key);
    let set = context.sorted_set(&mut guard, key)?;

    context.reply.array(context.args.len() - 2);
    for member in context.args.iter().skip(2) {
        let Some(score) = set.and_then(|set| set.score(member)) else {
            context.reply.null();
            continue;
        };

        // Re-encode for the standard latitude range of ±90°. Only 52 of the 55 bits are known, so the last character is
        // always `0`.
        let bits = encode_within(place_of(score), STEPS, 90.0).bits;
        let digit = |index: u32| if index == 10 { 0 } else { (bits >> (52 - (index + 1) * 5)) as usize & 31 };
        let text: Vec<u8> = (0..11).map(|index| ALPHABET[digit(index)]).collect();
        context.reply.bulk(text);
    }
    Ok(())
}

#[derive(Clone, Copy, Debug)]
enum SearchArea {
    Radius(f64),
    Box { width: f64, height: f64 },
}

impl SearchArea {
    /// Returns the distance from `center` to `place` in meters, or `None` if `place` is outside this area.
    fn distance(self, center: Coordinates, place: Coordinates) -> Option<f64> {
        match self {
            SearchArea::Radius(radius) => Some(distance(center, place)).filter(|distance| *distance <= radius),
            SearchArea::Box { width, height } => {
                let along_latitude =
                    EARTH_RADIUS_M * (place.latitude.to_radians() - center.latitude.to_radians()).abs();
                if along_latitude > height / 2.0 {
                    return None;
                }
                let beside = distance(place, Coordinates { longitude: center.longitude, ..place });
                (beside <= width / 2.0).then(|| distance(center, place))
            }
        }
    }

    /// Returns half the width and half the height of the bounding box, in meters.
    fn extent(self) -> (f64, f64) {
        match self {
            SearchArea::Radius(radius) => (radius, radius),
            SearchArea::Box { width, height } => (width / 2.0, height / 2.0),
        }
    }

    fn radius(self) -> f64 {
        match self {
            SearchArea::Radius(radius) => radius,
            SearchArea::Box { width, height } => ((width / 2.0).powi(2) + (height / 2.0).powi(2)).sqrt(),
        }
    }

    /// Returns the south-west and north-east corners of the bounding box.
    fn bounds(self, center: Coordinates) -> (Coordinates, Coordinates) {
        let (width, height) = self.extent();
        let latitude = (height / EARTH_RADIUS_M).to_degrees();
        let at = |latitude: f64| (width / EARTH_RADIUS_M / latitude.to_radians().cos()).to_degrees();
        let top = at(center.latitude + latitude);
        let bottom = at(center.latitude - latitude);

        // The edge nearer to the pole spans more degrees of longitude.
        let has_pole = center.latitude.abs() + latitude >= 90.0;
        let longitude = match center.latitude < 0.0 {
            _ if has_pole => 180.0,
            true => bottom,
            false => top,
        };

        let corner = |sign: f64| Coordinates {
            longitude: center.longitude + sign * longitude,
            latitude: center.latitude + sign * latitude,
        };
        (corner(-1.0), corner(1.0))
    }

    /// Returns the cells to scan, starting with the one that contains `center`.
    fn cells(self, center: Coordinates) -> Vec<GeoCell> {
        let (least, most) = self.bounds(center);
        let mut steps = steps_for(self.radius(), center.latitude);
        let mut cell = encode(center, steps);

        let covers = |cell: GeoCell| {
            let low = cell.moved(-1, -1).area().0;
            let high = cell.moved(1, 1).area().1;
            // At the edges of the map, neighboring cells wrap around to the opposite side.
            let wraps = |low: f64, high: f64, least: f64, most: f64| low > high || (low <= least && high >= most);
            let (center_low, center_high) = cell.area();
            let reaches_down = low.latitude <= least.latitude || low.latitude > center_low.latitude;
            let reaches_up = high.latitude >= most.latitude || high.latitude < center_high.latitude;
            let width = 3.0 * (center_high.longitude - center_low.longitude);
            let is_wide = width >= 360.0 || most.longitude - least.longitude <= width * 2.0 / 3.0;

            reaches_down
                && reaches_up
                && is_wide
                && (wraps(low.longitude, high.longitude, least.longitude, most.longitude) || width >= 360.0)
        };
        while steps > 1 && !covers(cell) {
            steps -= 1;
            cell = encode(center, steps);
        }

        let (low, high) = cell.area();
        let south = steps < 2 || low.latitude >= least.latitude;
        let north = steps < 2 || high.latitude <= most.latitude;
        let west = steps < 2 || low.longitude >= least.longitude;
        let east = steps < 2 || high.longitude <= most.longitude;

        let around = [(0, 0), (0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1)]
            .into_iter()
            .filter(|(x, y)| (*x <= 0 || east) && (*x >= 0 || west) && (*y <= 0 || north) && (*y >= 0 || south));
        let mut cells: Vec<GeoCell> = Vec::new();
        for (x, y) in around {
            let cell = cell.moved(x, y);
            // With large cells, several neighbors may wrap around to the same cell.
            if !cells.contains(&cell) {
                cells.push(cell);
            }
        }
        cells
    }
}

fn steps_for(radius: f64, latitude: f64) -> u32 {
    if radius == 0.0 {
        return STEPS;
    }

    let mut steps = 1i32;
    let mut reach = radius;
    while reach < MERCATOR_MAX {
        reach *= 2.0;
        steps += 1;
    }
    steps -= 2;

    // A degree of longitude is shorter near the poles, so use larger cells there.
    if latitude.abs() > 66.0 {
        steps -= 1;
        if latitude.abs() > 80.0 {
            steps -= 1;
        }
    }
    steps.clamp(1, STEPS as i32) as u32
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SortOrder {
    None,
    Nearest,
    Farthest,
}

/// A callback that looks up a member's coordinates. It returns `None` if the key does not exist.
type PlaceOf<'a> = dyn Fn(&[u8]) -> Result<Option<Coordinates>, WireError> + 'a;

/// The parsed arguments of a geospatial search.
struct GeoSearch<'a> {
    center: Option<Coordinates>,
    member: Option<&'a [u8]>,
    shape: Option<SearchArea>,
    unit: f64,
    order: SortOrder,
    count: usize,
    takes_any: bool,
    with_place: bool,
    with_distance: bool,
    with_hash: bool,
    target: Option<&'a [u8]>,
    stores_distance: bool,
}

struct GeoMatch {
    member: Vec<u8>,
    score: f64,
    distance: f64,
    place: Coordinates,
}

impl<'a> GeoSearch<'a> {
    fn new() -> GeoSearch<'a> {
        GeoSearch {
            center: None,
            member: None,
            shape: None,
            unit: 1.0,
            order: SortOrder::None,
            count: 0,
            takes_any: false,
            with_place: false,
            with_distance: false,
            with_hash: false,
            target: None,
            stores_distance: false,
        }
    }

    fn radius(&mut self, radius: &[u8], unit: &[u8]) -> Result<(), WireError> {
        let radius = parse_double(radius).ok_or_else(|| error("need numeric radius"))?;
        if radius < 0.0 {
            return Err(error("radius cannot be negative"));
        }
        self.unit = unit_of(unit)?;
        self.shape = Some(SearchArea::Radius(radius * self.unit));
        Ok(())
    }

    /// Parses the search options in `args`. `is_search` selects the syntax of `GEOSEARCH` instead of `GEORADIUS`.
    fn options(
        &mut self,
        args: Args<'a>,
        is_search: bool,
        may_store: bool,
        place_of_member: &PlaceOf<'_>,
    ) -> Result<(), WireError> {
        let mut at = 0;
        let stored_by_name = self.target.is_some();

        while let Some(argument) = args.get(at) {
            let left = args.len() - at - 1;
            let arg = |index: usize| args.get(at + index).unwrap_or_default();
            match () {
                _ if is(argument, "withdist") => self.with_distance = true,
                _ if is(argument, "withhash") => self.with_hash = true,
                _ if is(argument, "withcoord") => self.with_place = true,
                _ if is(argument, "any") => self.takes_any = true,
                _ if is(argument, "asc") => self.order = SortOrder::Nearest,
                _ if is(argument, "desc") => self.order = SortOrder::Farthest,
                _ if is(argument, "count") && left >= 1 => {
                    let count = parse_integer(arg(1)).ok_or(WireError::NotInteger)?;
                    self.count = usize::try_from(count)
                        .ok()
                        .filter(|count| *count > 0)
                        .ok_or_else(|| error("COUNT must be > 0"))?;
                    at += 1;
                }
                _ if !is_search && may_store && left >= 1 && (is(argument, "store") || is(argument, "storedist")) => {
                    self.target = Some(arg(1));
                    self.stores_distance = is(argument, "storedist");
                    at += 1;
                }
                _ if is_search
                    && left >= 1
                    && is(argument, "frommember")
                    && (self.member.is_some() || self.is_uncentered()) =>
                {
                    self.member = Some(arg(1));
                    self.center = place_of_member(arg(1))?;
                    at += 1;
                }
                _ if is_search && left >= 2 && is(argument, "fromlonlat") && self.member.is_none() => {
                    self.center = Some(parse_place(arg(1), arg(2))?);
                    at += 2;
                }
                _ if is_search
                    && left >= 2
                    && is(argument, "byradius")
                    && !matches!(self.shape, Some(SearchArea::Box { .. })) =>
                {
                    self.radius(arg(1), arg(2))?;
                    at += 2;
                }
                _ if is_search
                    && left >= 3
                    && is(argument, "bybox")
                    && !matches!(self.shape, Some(SearchArea::Radius(_))) =>
                {
                    let width = parse_double(arg(1)).ok_or_else(|| error("need numeric width"))?;
                    let height = parse_double(arg(2)).ok_or_else(|| error("need numeric height"))?;
                    if width < 0.0 || height < 0.0 {
                        return Err(error("height or width cannot be negative"));
                    }
                    self.unit = unit_of(arg(3))?;
                    self.shape = Some(SearchArea::Box { width: width * self.unit, height: height * self.unit });
                    at += 3;
                }
                _ if is_search && stored_by_name && is(argument, "storedist") => self.stores_distance = true,
                _ => return Err(WireError::Syntax),
            }
            at += 1;
        }
        Ok(())
    }

    fn is_uncentered(&self) -> bool {
        self.center.is_none() && self.member.is_none()
    }

    fn run(&self, set: SortedSetRef<'_>, center: Coordinates, shape: SearchArea) -> Vec<GeoMatch> {
        let mut found = Vec::new();
        for cell in shape.cells(center) {
            let (first, end) = cell.scores();
            let start = set.partition_point(|score, _| score < first);
            let end = set.partition_point(|score, _| score < end);
            set.each(start..end.max(start), |member, score| {
                let place = place_of(score);
                if let Some(distance) = shape.distance(center, place) {
                    found.push(GeoMatch { member: member.to_vec(), score, distance, place });
                }
                !(self.takes_any && self.count > 0 && found.len() >= self.count)
            });
            if self.takes_any && self.count > 0 && found.len() >= self.count {
                break;
            }
        }

        let order = if self.order == SortOrder::None && self.count > 0 && !self.takes_any {
            SortOrder::Nearest
        } else {
            self.order
        };
        match order {
            SortOrder::None => {}
            SortOrder::Nearest => found.sort_by(|one, other| one.distance.total_cmp(&other.distance)),
            SortOrder::Farthest => found.sort_by(|one, other| other.distance.total_cmp(&one.distance)),
        }

        if self.count > 0 {
            found.truncate(self.count);
        }
        found
    }

    fn reply(self, context: &mut Context<'_>, key: &[u8]) -> Result<(), WireError> {
        if self.target.is_some() && (self.with_distance || self.with_hash || self.with_place) {
            let option = if is_by_radius(context) { "STORE option in GEORADIUS" } else { "GEOSEARCHSTORE" };
            return Err(error(format!("{option} is not compatible with WITHDIST, WITHHASH and WITHCOORD options")));
        }
        if self.takes_any && self.count == 0 {
            return Err(error("the ANY argument requires COUNT argument"));
        }

        let found = {
            let mut guard = context.lock(key);
            match context.sorted_set(&mut guard, key)? {
                None => Vec::new(),
                Some(set) => {
                    let inside = self.center.zip(self.shape).map(|(center, shape)| self.run(set, center, shape));
                    inside.unwrap_or_default()
                }
            }
        };

        if let Some(target) = self.target {
            let count = found.len();
            let by_distance = self.stores_distance;
            let unit = self.unit;
            let elements =
                found.into_iter().map(|of| (of.member, if by_distance { of.distance / unit } else { of.score }));
            let event = if is_by_radius(context) { "georadiusstore" } else { "geosearchstore" };
            store(context, target, elements, event)?;

            context.reply.integer(count as i64);
            return Ok(());
        }

        context.reply.array(found.len());
        let options = usize::from(self.with_distance) + usize::from(self.with_hash) + usize::from(self.with_place);
        for of in found {
            if options > 0 {
                context.reply.array(1 + options);
            }
            context.reply.bulk(&of.member);
            if self.with_distance {
                context.reply.bulk(distance_text(of.distance / self.unit));
            }
            if self.with_hash {
                context.reply.integer(of.score as i64);
            }
            if self.with_place {
                coordinates(&mut context.reply, of.place);
            }
        }
        Ok(())
    }
}

/// Returns whether the command is a `GEORADIUS` variant rather than a `GEOSEARCH` variant.
fn is_by_radius(context: &Context<'_>) -> bool {
    context.name().starts_with("georadius")
}

/// Returns the coordinates of `member`, or `None` if `key` does not exist.
fn place_in(context: &Context<'_>, key: &[u8], member: &[u8]) -> Result<Option<Coordinates>, WireError> {
    let mut guard = context.lock(key);
    let Some(value) = context.value_unread(&mut guard, key) else { return Ok(None) };
    let set = value.as_sorted_set().ok_or(WireError::WrongType)?;
    let score = set.score(member).ok_or_else(|| error("could not decode requested zset member"))?;
    Ok(Some(place_of(score)))
}

/// Returns whether `key` exists. Called first, so that `WRONGTYPE` takes precedence over argument errors.
fn is_there(context: &Context<'_>, key: &[u8]) -> Result<bool, WireError> {
    match context.value_unread(&mut context.lock(key), key) {
        Some(value) => value.as_sorted_set().map(|_| true).ok_or(WireError::WrongType),
        None => Ok(false),
    }
}

fn search(context: &mut Context<'_>, key_at: usize, target: Option<usize>) -> Result<(), WireError> {
    let name = String::from_utf8_lossy(context.arg(0)).into_owned();
    let key = context.arg(key_at);
    is_there(context, key)?;

    let mut search = GeoSearch { target: target.map(|at| context.arg(at)), ..GeoSearch::new() };
    search.options(context.args.from(key_at + 1), true, false, &|member| place_in(context, key, member))?;

    if search.is_uncentered() {
        return Err(error(format!("exactly one of FROMMEMBER or FROMLONLAT can be specified for {name}")));
    }
    if search.shape.is_none() {
        return Err(error(format!("exactly one of BYRADIUS and BYBOX can be specified for {name}")));
    }

    search.reply(context, key)
}

/// Implements `GEOSEARCH`, which finds the members within a circle or a box.
pub fn geosearch(context: &mut Context<'_>) -> Result<(), WireError> {
    search(context, 1, None)
}

/// Implements `GEOSEARCHSTORE`, which stores the result of a `GEOSEARCH` as a sorted set.
pub fn geosearchstore(context: &mut Context<'_>) -> Result<(), WireError> {
    search(context, 2, Some(1))
}

fn around_place(context: &mut Context<'_>, may_store: bool) -> Result<(), WireError> {
    let key = context.arg(1);
    is_there(context, key)?;
    let mut search = GeoSearch { center: Some(parse_place(context.arg(2), context.arg(3))?), ..GeoSearch::new() };
    search.radius(context.arg(4), context.arg(5))?;
    search.options(context.args.from(6), false, may_store, &|_| Ok(None))?;
    search.reply(context, key)
}

fn around_member(context: &mut Context<'_>, may_store: bool) -> Result<(), WireError> {
    let key = context.arg(1);
    let member = context.arg(2);
    let mut search = GeoSearch { member: Some(member), center: place_in(context, key, member)?, ..GeoSearch::new() };
    if search.center.is_some() {
        search.radius(context.arg(3), context.arg(4))?;
    }
    search.options(context.args.from(5), false, may_store, &|_| Ok(None))?;
    search.reply(context, key)
}

/// Implements `GEORADIUS key longitude latitude radius unit [option ...]`.
pub fn georadius(context: &mut Context<'_>) -> Result<(), WireError> {
    around_place(context, true)
}

/// Implements `GEORADIUS_RO`, the read-only variant of `GEORADIUS`.
pub fn georadius_ro(context: &mut Context<'_>) -> Result<(), WireError> {
    around_place(context, false)
}

/// Implements `GEORADIUSBYMEMBER key member radius unit [option ...]`.
pub fn georadiusbymember(context: &mut Context<'_>) -> Result<(), WireError> {
    around_member(context, true)
}

/// Implements `GEORADIUSBYMEMBER_RO`, the read-only variant of `GEORADIUSBYMEMBER`.
pub fn georadiusbymember_ro(context: &mut Context<'_>) -> Result<(), WireError> {
    around_member(context, false)
}
