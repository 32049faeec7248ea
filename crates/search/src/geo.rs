//! Points on the earth, and the ranges of index entries that cover a circle.
//!
//! Points are ordered by *band* of latitude, and within a band by longitude. **Stored entries depend on that.**

use std::ops::RangeInclusive;

use crate::words::number;

/// The radius of the earth in meters, as in Redis.
const EARTH_RADIUS: f64 = 6_372_797.560_856;
const MAX_LONGITUDE: f64 = 180.0;
const MAX_LATITUDE: f64 = 90.0;
/// A band is about 11 km wide.
const BANDS_PER_DEGREE: f64 = 10.0;
/// Longitudes are rounded down to about a centimeter.
const STEPS_PER_DEGREE: f64 = 1e7;
/// Covers rounding errors, in degrees.
const MARGIN: f64 = 1e-5;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Point {
    longitude: f64,
    latitude: f64,
}

fn band(latitude: f64) -> u16 {
    ((latitude + MAX_LATITUDE) * BANDS_PER_DEGREE) as u16
}

fn step(longitude: f64) -> u32 {
    ((longitude + MAX_LONGITUDE) * STEPS_PER_DEGREE) as u32
}

impl Point {
    pub(crate) fn new(longitude: f64, latitude: f64) -> Option<Self> {
        let is_valid = longitude.abs() <= MAX_LONGITUDE && latitude.abs() <= MAX_LATITUDE;
        is_valid.then_some(Self {
            longitude,
            latitude,
        })
    }

    /// Parses a longitude and a latitude, with a comma or a space between them.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let parts = text.split(|byte| matches!(byte, b',' | b' '));
        let mut parts = parts.filter(|part| !part.is_empty());
        let point = Self::new(number(parts.next()?)?, number(parts.next()?)?);
        point.filter(|_| parts.next().is_none())
    }

    pub(crate) fn to_bytes(self) -> Vec<u8> {
        [self.longitude, self.latitude]
            .map(f64::to_le_bytes)
            .concat()
    }

    /// Decodes the point in the last 16 bytes of `bytes`.
    pub(crate) fn from_last_bytes(bytes: &[u8]) -> Option<Self> {
        let (rest, latitude) = bytes.split_last_chunk()?;
        Self::new(
            f64::from_le_bytes(*rest.last_chunk()?),
            f64::from_le_bytes(*latitude),
        )
    }

    /// The band, and the position in it.
    pub(crate) fn cell(self) -> (u16, u32) {
        (band(self.latitude), step(self.longitude))
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Circle {
    pub(crate) center: Point,
    pub(crate) meters: f64,
}

impl Circle {
    /// The meters of a unit of length.
    pub(crate) fn unit(name: &str) -> Option<f64> {
        match name {
            "M" => Some(1.0),
            "KM" => Some(1_000.0),
            "MI" => Some(1_609.34),
            "FT" => Some(0.3048),
            _ => None,
        }
    }

    pub(crate) fn contains(&self, point: Point) -> bool {
        let haversine = |degrees: f64| (degrees.to_radians() / 2.0).sin().powi(2);
        let center = self.center;
        let widths = center.latitude.to_radians().cos() * point.latitude.to_radians().cos();
        let sum = haversine(point.latitude - center.latitude)
            + widths * haversine(point.longitude - center.longitude);
        2.0 * EARTH_RADIUS * sum.min(1.0).sqrt().asin() <= self.meters
    }

    /// The bands of latitude that the circle touches, and the ranges of longitude positions to scan in each band.
    pub(crate) fn cells(&self) -> (RangeInclusive<u16>, Vec<RangeInclusive<u32>>) {
        let Point {
            longitude,
            latitude,
        } = self.center;
        let angle = (self.meters / EARTH_RADIUS).to_degrees() + MARGIN;
        let south = (latitude - angle).max(-MAX_LATITUDE);
        let north = (latitude + angle).min(MAX_LATITUDE);
        let bands = band(south)..=band(north);
        if latitude.abs() + angle >= MAX_LATITUDE {
            let all_positions = 0..=step(MAX_LONGITUDE);
            return (bands, vec![all_positions]);
        }
        let sine = angle.to_radians().sin() / latitude.to_radians().cos();
        let reach = sine.min(1.0).asin().to_degrees() + MARGIN;
        let west = longitude - reach;
        let east = longitude + reach;
        let around_center = step(west)..=step(east.min(MAX_LONGITUDE));
        let mut positions = vec![around_center];
        if west <= -MAX_LONGITUDE {
            positions.push(step(west + 2.0 * MAX_LONGITUDE)..=step(MAX_LONGITUDE));
        }
        if east >= MAX_LONGITUDE {
            positions.push(0..=step(east - 2.0 * MAX_LONGITUDE));
        }
        (bands, positions)
    }
}
