//! Geospatial commands. A geospatial index is a sorted set whose scores are geohashes.
//!
//! A score interleaves 26 bits each of longitude and latitude, so nearby points usually have nearby scores. A search by
//! circle or box scans the few geohash cells that cover the shape.

use std::ops::Bound;

use firn_kv::storage::zset::{MemberRange, SortedSet};

use crate::commands::zset::{AddOptions, add, float, replace};
use crate::context::Context;
use crate::error::{CommandError, CommandResult, SYNTAX, command_error, command_error_with};
use crate::syntax::args::{Args, int};

/// Bits per coordinate.
const BITS: u32 = 26;
const LONGITUDES: (f64, f64) = (-180.0, 180.0);
const LATITUDES: (f64, f64) = (-85.051_128_78, 85.051_128_78);
/// The Earth's radius in meters, as Redis defines it.
const RADIUS: f64 = 6_372_797.560_856;
/// Half the length of the equator in the Mercator projection, in meters.
const HALF_EQUATOR: f64 = 20_037_726.37;
/// Offsets (east, north) of a cell and its eight neighbors, in search order.
const NEIGHBORS: [(i64, i64); 9] = [
    (0, 0),
    (0, 1),
    (0, -1),
    (1, 0),
    (-1, 0),
    (1, 1),
    (-1, 1),
    (1, -1),
    (-1, -1),
];

/// Longitude and latitude.
type Point = (f64, f64);

fn cell_index(value: f64, (min, max): (f64, f64), bits: u32) -> u64 {
    let cells = (1_u64 << bits) as f64;
    let at = (value - min) / (max - min) * cells;
    (at.max(0.0) as u64).min((1 << bits) - 1)
}

/// Spreads the low 32 bits to the even bit positions.
fn spread(mut bits: u64) -> u64 {
    for (shift, mask) in [
        (16, 0x0000_ffff_0000_ffff),
        (8, 0x00ff_00ff_00ff_00ff),
        (4, 0x0f0f_0f0f_0f0f_0f0f),
        (2, 0x3333_3333_3333_3333),
        (1, 0x5555_5555_5555_5555),
    ] {
        bits = (bits | bits << shift) & mask;
    }
    bits
}

fn deinterleave(mut bits: u64) -> u64 {
    bits &= 0x5555_5555_5555_5555;
    for (shift, mask) in [
        (1, 0x3333_3333_3333_3333),
        (2, 0x0f0f_0f0f_0f0f_0f0f),
        (4, 0x00ff_00ff_00ff_00ff),
        (8, 0x0000_ffff_0000_ffff),
        (16, 0x0000_0000_ffff_ffff),
    ] {
        bits = (bits | bits >> shift) & mask;
    }
    bits
}

fn score_of((longitude, latitude): Point) -> f64 {
    let x = cell_index(longitude, LONGITUDES, BITS);
    let y = cell_index(latitude, LATITUDES, BITS);
    (spread(x) << 1 | spread(y)) as f64
}

fn point_of(score: f64) -> Point {
    let bits = score as u64;
    let middle = |cell: u64, (min, max): (f64, f64)| {
        let cells = (1_u64 << BITS) as f64;
        let from = min + cell as f64 / cells * (max - min);
        let to = min + (cell + 1) as f64 / cells * (max - min);
        ((from + to) / 2.0).clamp(min, max)
    };
    (
        middle(deinterleave(bits >> 1), LONGITUDES),
        middle(deinterleave(bits), LATITUDES),
    )
}

fn distance(a: Point, b: Point) -> f64 {
    let lat_a = a.1.to_radians();
    let lat_b = b.1.to_radians();
    let u = ((lat_b - lat_a) / 2.0).sin();
    let v = ((b.0.to_radians() - a.0.to_radians()) / 2.0).sin();
    if v == 0.0 {
        return RADIUS * (lat_b - lat_a).abs();
    }
    // Rounding can exceed 1 for antipodes, and the arcsine of that is NaN.
    let haversine = (u * u + lat_a.cos() * lat_b.cos() * v * v).min(1.0);
    2.0 * RADIUS * haversine.sqrt().asin()
}

/// Writes a coordinate with 17 decimal places, without trailing zeros.
fn write_coordinate(s: &mut Context, value: f64) {
    let text = format!("{value:.17}");
    let text = text.trim_end_matches('0').trim_end_matches('.');
    s.out.double_of(text);
}

fn write_point(s: &mut Context, point: Point) {
    s.out.array(2);
    write_coordinate(s, point.0);
    write_coordinate(s, point.1);
}

fn unit(text: &[u8]) -> Result<f64, CommandError> {
    match text.to_ascii_lowercase().as_slice() {
        b"m" => Ok(1.0),
        b"km" => Ok(1_000.0),
        b"ft" => Ok(0.3048),
        b"mi" => Ok(1_609.34),
        _ => Err(command_error(
            "ERR unsupported unit provided. please use M, KM, FT, MI",
        )),
    }
}

fn point(args: Args<'_>, at: usize) -> Result<Point, CommandError> {
    let number = |at| float(args.get(at)).ok_or(command_error("ERR value is not a valid float"));
    let point = (number(at)?, number(at + 1)?);
    let is_within = |value: f64, (min, max): (f64, f64)| (min..=max).contains(&value);
    if is_within(point.0, LONGITUDES) && is_within(point.1, LATITUDES) {
        Ok(point)
    } else {
        Err(command_error_with(format!(
            "ERR invalid longitude,latitude pair {:.6},{:.6}",
            point.0, point.1
        )))
    }
}

pub(crate) fn geoadd(s: &mut Context, args: Args<'_>) -> CommandResult {
    let mut options = AddOptions::default();
    let mut at = 2;
    loop {
        match args.get(at).to_ascii_lowercase().as_slice() {
            b"nx" => options.nx = true,
            b"xx" => options.xx = true,
            b"ch" => options.ch = true,
            _ => break,
        }
        at += 1;
    }
    let triples = args.from(at);
    if triples.is_empty() || !triples.len().is_multiple_of(3) || options.nx && options.xx {
        return Err(SYNTAX);
    }
    let mut members = Vec::new();
    for at in (0..triples.len()).step_by(3) {
        members.push((score_of(point(triples, at)?), triples.get(at + 2)));
    }
    add(s, args.get(1), &members, options)
}

fn position_of(
    s: &mut Context,
    set: Option<&SortedSet>,
    member: &[u8],
) -> Result<Option<Point>, CommandError> {
    match set {
        Some(set) => Ok(set.score(s, member)?.map(point_of)),
        None => Ok(None),
    }
}

pub(crate) fn geopos(s: &mut Context, args: Args<'_>) -> CommandResult {
    let set = SortedSet::view(s, args.get(1))?;
    let members = args.from(2);
    s.out.array(members.len());
    for member in members.iter() {
        match position_of(s, set.as_ref(), member)? {
            Some(point) => write_point(s, point),
            None => s.out.null_array(),
        }
    }
    Ok(())
}

pub(crate) fn geohash(s: &mut Context, args: Args<'_>) -> CommandResult {
    const LETTERS: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
    let set = SortedSet::view(s, args.get(1))?;
    let members = args.from(2);
    s.out.array(members.len());
    for member in members.iter() {
        let Some((longitude, latitude)) = position_of(s, set.as_ref(), member)? else {
            s.out.null();
            continue;
        };
        // A standard geohash covers latitudes from -90 to 90, unlike a score.
        let x = cell_index(longitude, LONGITUDES, BITS);
        let y = cell_index(latitude, (-90.0, 90.0), BITS);
        let bits = spread(x) << 1 | spread(y);
        let letter = |i: u32| match i {
            // Eleven characters hold 55 bits, but a score has only 52.
            10 => 0,
            i => (bits >> (52 - (i + 1) * 5) & 31) as usize,
        };
        let text: Vec<u8> = (0..11).map(|i| LETTERS[letter(i)]).collect();
        s.out.bulk(&text);
    }
    Ok(())
}

pub(crate) fn geodist(s: &mut Context, args: Args<'_>) -> CommandResult {
    let unit = match args.len() {
        4 => 1.0,
        5 => unit(args.get(4))?,
        _ => return Err(SYNTAX),
    };
    let set = SortedSet::view(s, args.get(1))?;
    let from = position_of(s, set.as_ref(), args.get(2))?;
    let to = position_of(s, set.as_ref(), args.get(3))?;
    match from.zip(to) {
        Some((from, to)) => write_distance(s, distance(from, to) / unit),
        None => s.out.null(),
    }
    Ok(())
}

fn write_distance(s: &mut Context, distance: f64) {
    s.out.bulk(format!("{distance:.4}").as_bytes());
}

// ---- search -------------------------------------------------------------------------------------

#[derive(Clone, Copy, Debug, PartialEq)]
enum Shape {
    Circle(f64),
    /// Width and height.
    Box(f64, f64),
}

#[derive(Clone, Debug)]
struct Search<'a> {
    center: Option<Point>,
    shape: Option<Shape>,
    unit: f64,
    with_dist: bool,
    with_hash: bool,
    with_coord: bool,
    count: u64,
    any: bool,
    /// `Some(true)` for `ASC`, `Some(false)` for `DESC`.
    nearest_first: Option<bool>,
    store: Option<&'a [u8]>,
    store_dist: bool,
}

impl Shape {
    /// Extent from the center to the north and to the east, in meters.
    fn half_extents(self) -> (f64, f64) {
        match self {
            Self::Circle(radius) => (radius, radius),
            Self::Box(width, height) => (height / 2.0, width / 2.0),
        }
    }

    /// Distance in meters from `center` to the point, if the point is inside the shape.
    fn distance_if_inside(self, center: Point, point: Point) -> Option<f64> {
        let meters = distance(center, point);
        let is_inside = match self {
            Self::Circle(radius) => meters <= radius,
            Self::Box(width, height) => {
                let north = distance((center.0, point.1), center);
                let east = distance((center.0, point.1), point);
                north <= height / 2.0 && east <= width / 2.0
            }
        };
        is_inside.then_some(meters)
    }

    /// Bits per coordinate for cells about the size of the shape. Matches Redis, so unsorted results have its order.
    fn bits(self, latitude: f64) -> u32 {
        let mut size = match self {
            Self::Circle(radius) => radius,
            Self::Box(width, height) => (width * width + height * height).sqrt() / 2.0,
        };
        if size == 0.0 {
            return BITS;
        }
        let mut bits = -1;
        while size < HALF_EQUATOR {
            size *= 2.0;
            bits += 1;
        }
        // Cells get narrower near the poles.
        bits -= match latitude.abs() {
            80.0.. => 2,
            66.0.. => 1,
            _ => 0,
        };
        bits.clamp(1, BITS as i32) as u32
    }

    /// Score ranges of the cells that cover the shape: the center's cell and the neighbors that the shape overlaps.
    fn cells(self, center: Point) -> Vec<(f64, f64)> {
        let (north, east) = self.half_extents();
        let degrees = (north / RADIUS).to_degrees();
        let south = center.1 - degrees;
        let north = center.1 + degrees;
        // The shape spans the most degrees of longitude at the latitude farthest from the equator.
        let farthest = south.abs().max(north.abs()).min(89.9).to_radians();
        let degrees = (east / RADIUS / farthest.cos()).to_degrees();
        let has_pole = north >= 89.9 || south <= -89.9;
        let wrap = |longitude: f64| (longitude + 540.0).rem_euclid(360.0) - 180.0;
        let column = |longitude, bits| cell_index(wrap(longitude), LONGITUDES, bits);
        let mut bits = self.bits(center.1);
        loop {
            let side = 1_u64 << bits;
            let spans_all_longitudes = has_pole || 2.0 * degrees + 360.0 / side as f64 >= 360.0;
            let (first, last) = if spans_all_longitudes {
                (0, side - 1)
            } else {
                (
                    column(center.0 - degrees, bits),
                    column(center.0 + degrees, bits),
                )
            };
            let columns = (last + side - first) % side + 1;
            let center_cell = (
                cell_index(center.0, LONGITUDES, bits),
                cell_index(center.1, LATITUDES, bits),
            );
            let rows = cell_index(south, LATITUDES, bits)..=cell_index(north, LATITUDES, bits);
            let mut cells = Vec::new();
            for y in rows.clone().take(4) {
                for x in (first..first + columns.min(4)).map(|x| x % side) {
                    let neighbor_rank = NEIGHBORS.iter().position(|(east, north)| {
                        center_cell.0.wrapping_add_signed(*east) % side == x
                            && center_cell.1.checked_add_signed(*north) == Some(y)
                    });
                    cells.push((neighbor_rank, spread(x) << 1 | spread(y)));
                }
            }
            // Use larger cells if the shape extends beyond the eight neighbors.
            if bits > 1
                && cells
                    .iter()
                    .any(|(neighbor_rank, _)| neighbor_rank.is_none())
            {
                bits -= 1;
                continue;
            }
            cells.sort_unstable();
            let shift = 2 * (BITS - bits);
            let scores =
                |(_, cell): (_, u64)| ((cell << shift) as f64, ((cell + 1) << shift) as f64);
            return cells.into_iter().map(scores).collect();
        }
    }
}

fn size(text: &[u8], label: &str) -> Result<f64, CommandError> {
    match float(text) {
        Some(size) if size < 0.0 => Err(command_error_with(format!(
            "ERR {label} cannot be negative"
        ))),
        Some(size) => Ok(size),
        None => Err(command_error_with(format!("ERR need numeric {label}"))),
    }
}

impl<'a> Search<'a> {
    fn new() -> Self {
        Self {
            center: None,
            shape: None,
            unit: 1.0,
            with_dist: false,
            with_hash: false,
            with_coord: false,
            count: 0,
            any: false,
            nearest_first: None,
            store: None,
            store_dist: false,
        }
    }

    /// Parses options from `at` on. `is_georadius` selects the legacy syntax, where center and radius come earlier.
    fn read(
        mut self,
        s: &mut Context,
        set: Option<&SortedSet>,
        args: Args<'a>,
        mut at: usize,
        (is_georadius, may_store): (bool, bool),
    ) -> Result<Self, CommandError> {
        while at < args.len() {
            let left = args.len() - at;
            match args.get(at).to_ascii_lowercase().as_slice() {
                b"withdist" => self.with_dist = true,
                b"withhash" => self.with_hash = true,
                b"withcoord" => self.with_coord = true,
                b"asc" => self.nearest_first = Some(true),
                b"desc" => self.nearest_first = Some(false),
                b"any" => self.any = true,
                b"count" if left > 1 => {
                    at += 1;
                    let count = int(args.get(at))?;
                    if count <= 0 {
                        return Err(command_error("ERR COUNT must be > 0"));
                    }
                    self.count = count as u64;
                }
                b"store" if is_georadius && may_store && left > 1 => {
                    at += 1;
                    self.store = Some(args.get(at));
                    self.store_dist = false;
                }
                b"storedist" if is_georadius && may_store && left > 1 => {
                    at += 1;
                    self.store = Some(args.get(at));
                    self.store_dist = true;
                }
                b"storedist" if !is_georadius && may_store => self.store_dist = true,
                b"frommember" if !is_georadius && left > 1 && self.center.is_none() => {
                    at += 1;
                    self.center = position_of(s, set, args.get(at))?;
                    if self.center.is_none() && set.is_some() {
                        return Err(command_error("ERR could not decode requested zset member"));
                    }
                    self.center.get_or_insert((0.0, 0.0));
                }
                b"fromlonlat" if !is_georadius && left > 2 && self.center.is_none() => {
                    self.center = Some(point(args, at + 1)?);
                    at += 2;
                }
                b"byradius" if !is_georadius && left > 2 && self.shape.is_none() => {
                    let radius = size(args.get(at + 1), "radius")?;
                    self.unit = unit(args.get(at + 2))?;
                    self.shape = Some(Shape::Circle(radius * self.unit));
                    at += 2;
                }
                b"bybox" if !is_georadius && left > 3 && self.shape.is_none() => {
                    let width = size(args.get(at + 1), "width")?;
                    let height = size(args.get(at + 2), "height")?;
                    self.unit = unit(args.get(at + 3))?;
                    self.shape = Some(Shape::Box(width * self.unit, height * self.unit));
                    at += 3;
                }
                _ => return Err(SYNTAX),
            }
            at += 1;
        }
        if self.store.is_some() && (self.with_dist || self.with_hash || self.with_coord) {
            return Err(command_error(
                "ERR STORE option in GEORADIUS is not compatible with WITHDIST, WITHHASH and WITHCOORD options",
            ));
        }
        if self.any && self.count == 0 {
            return Err(command_error(
                "ERR the ANY argument requires COUNT argument",
            ));
        }
        Ok(self)
    }

    fn run(
        &self,
        s: &mut Context,
        set: &SortedSet,
    ) -> Result<Vec<(f64, Vec<u8>, f64)>, CommandError> {
        let (Some(center), Some(shape)) = (self.center, self.shape) else {
            return Ok(Vec::new());
        };
        let mut found = Vec::new();
        let memory = s.memory();
        for (from, to) in shape.cells(center) {
            let span = MemberRange::Scores(Bound::Included(from), Bound::Excluded(to));
            set.each(s, &span, false, u64::MAX, |member, score| {
                if let Some(meters) = shape.distance_if_inside(center, point_of(score)) {
                    memory.add_element(member.len())?;
                    found.push((meters, member.to_vec(), score));
                }
                Ok(!self.any || (found.len() as u64) < self.count)
            })?;
            if self.any && found.len() as u64 >= self.count {
                break;
            }
        }
        let nearest_first = self
            .nearest_first
            .or((self.count > 0 && !self.any).then_some(true));
        match nearest_first {
            Some(true) => found.sort_by(|a, b| a.0.total_cmp(&b.0)),
            Some(false) => found.sort_by(|a, b| b.0.total_cmp(&a.0)),
            None => {}
        }
        if self.count > 0 {
            found.truncate(usize::try_from(self.count).unwrap_or(usize::MAX));
        }
        Ok(found)
    }

    fn answer(&self, s: &mut Context, set: Option<SortedSet>) -> CommandResult {
        let found = match &set {
            Some(set) => self.run(s, set)?,
            None => Vec::new(),
        };
        if let Some(target) = self.store {
            return replace(s, target, "geosearchstore", |s, result| {
                found.iter().try_for_each(|(meters, member, score)| {
                    let score = if self.store_dist {
                        meters / self.unit
                    } else {
                        *score
                    };
                    result.put(s, member, score, None)
                })
            });
        }
        s.out.array(found.len());
        let extra = [self.with_dist, self.with_hash, self.with_coord];
        let extra = extra.iter().filter(|with| **with).count();
        for (meters, member, score) in &found {
            if extra > 0 {
                s.out.array(extra + 1);
            }
            s.out.bulk(member);
            if self.with_dist {
                write_distance(s, meters / self.unit);
            }
            if self.with_hash {
                s.out.int(*score as i64);
            }
            if self.with_coord {
                write_point(s, point_of(*score));
            }
            s.charge_replies()?;
        }
        Ok(())
    }
}

fn radius_search(
    s: &mut Context,
    args: Args<'_>,
    by_member: bool,
    may_store: bool,
) -> CommandResult {
    let set = SortedSet::view(s, args.get(1))?;
    let mut search = Search::new();
    let at = if by_member { 3 } else { 4 };
    if by_member {
        search.center = position_of(s, set.as_ref(), args.get(2))?;
        if search.center.is_none() && set.is_some() {
            return Err(command_error("ERR could not decode requested zset member"));
        }
    } else {
        search.center = Some(point(args, 2)?);
    }
    let radius = size(args.get(at), "radius")?;
    search.unit = unit(args.get(at + 1))?;
    search.shape = Some(Shape::Circle(radius * search.unit));
    let search = search.read(s, set.as_ref(), args, at + 2, (true, may_store))?;
    search.answer(s, set)
}

pub(crate) fn georadius(s: &mut Context, args: Args<'_>) -> CommandResult {
    radius_search(s, args, false, true)
}

pub(crate) fn georadius_ro(s: &mut Context, args: Args<'_>) -> CommandResult {
    radius_search(s, args, false, false)
}

pub(crate) fn georadiusbymember(s: &mut Context, args: Args<'_>) -> CommandResult {
    radius_search(s, args, true, true)
}

pub(crate) fn georadiusbymember_ro(s: &mut Context, args: Args<'_>) -> CommandResult {
    radius_search(s, args, true, false)
}

fn search(s: &mut Context, args: Args<'_>, command: &str) -> CommandResult {
    let is_stored = command == "geosearchstore";
    let at = if is_stored { 2 } else { 1 };
    let set = SortedSet::view(s, args.get(at))?;
    let found = Search::new().read(s, set.as_ref(), args, at + 1, (false, is_stored))?;
    if found.center.is_none() {
        return Err(command_error_with(format!(
            "ERR exactly one of FROMMEMBER or FROMLONLAT can be specified for {command}"
        )));
    }
    if found.shape.is_none() {
        return Err(command_error_with(format!(
            "ERR exactly one of BYRADIUS and BYBOX can be specified for {command}"
        )));
    }
    let store = is_stored.then(|| args.get(1));
    if is_stored && (found.with_dist || found.with_hash || found.with_coord) {
        return Err(command_error_with(format!(
            "ERR {command} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
        )));
    }
    Search { store, ..found }.answer(s, set)
}

pub(crate) fn geosearch(s: &mut Context, args: Args<'_>) -> CommandResult {
    search(s, args, "geosearch")
}

pub(crate) fn geosearchstore(s: &mut Context, args: Args<'_>) -> CommandResult {
    search(s, args, "geosearchstore")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coordinates_round_trip_and_cells_cover_the_search_area() {
        let palermo = (13.361_389, 38.115_556);
        assert_eq!(score_of(palermo), 3_479_099_956_230_698.0);
        let back = point_of(score_of(palermo));
        assert!(distance(back, palermo) < 1.0);
        assert!((distance(palermo, (15.087_269, 37.502_669)) - 166_274.15).abs() < 1.0);
        for center in [
            palermo,
            (179.99, 0.0),
            (-179.99, 50.0),
            (0.0, 84.9),
            (0.0, -85.0),
        ] {
            for radius in [10.0, 1e3, 1e5, 1e6, 3e7] {
                let cells = Shape::Circle(radius).cells(center);
                assert!(cells.len() <= NEIGHBORS.len());
                for angle in 0..36 {
                    let angle = f64::from(angle) * 10.0_f64.to_radians();
                    let offset_degrees = (radius * 0.99 / RADIUS).to_degrees();
                    let latitude = center.1 + offset_degrees * angle.sin();
                    let mut longitude =
                        center.0 + offset_degrees * angle.cos() / latitude.to_radians().cos();
                    longitude = (longitude + 540.0).rem_euclid(360.0) - 180.0;
                    let point = (longitude, latitude);
                    if !(LATITUDES.0..LATITUDES.1).contains(&latitude)
                        || distance(center, point) > radius
                    {
                        continue;
                    }
                    let score = score_of(point);
                    let is_covered = cells.iter().any(|(from, to)| *from <= score && score < *to);
                    assert!(is_covered, "{center:?} {radius} {point:?}");
                }
            }
        }
    }
}
