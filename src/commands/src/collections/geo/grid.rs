//! Places on the earth, and the scores that stand for them.
//!
//! A score has 26 bits of longitude and of latitude in turn, the longitude's first. So each cell of a coarser grid is a range of scores.

use std::ops::{Range, RangeInclusive};

const BITS: u32 = 26;
const CELLS: f64 = (1_u32 << BITS) as f64;

/// The latitude up to which Redis takes places, that of the Web Mercator projection.
const MAX_LATITUDE: f64 = 85.051_128_78;
const MAX_LONGITUDE: f64 = 180.0;

/// The earth's radius that Redis uses, in metres.
const RADIUS_M: f64 = 6_372_797.560_856;

/// The cells across a searched area, at most.
const SPAN_CELLS: u32 = 4;

/// In degrees.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Place {
    pub(super) longitude: f64,
    pub(super) latitude: f64,
}

#[expect(clippy::cast_sign_loss, reason = "what is below the grid counts as its first cell")]
fn cell(degrees: f64, max: f64) -> u32 {
    ((degrees + max) / (2.0 * max) * CELLS) as u32
}

fn middle(cell: u32, max: f64) -> f64 {
    let edge = |cell: f64| -max + cell / CELLS * (2.0 * max);
    f64::midpoint(edge(cell.into()), edge(f64::from(cell) + 1.0)).clamp(-max, max)
}

fn interleave(column: u32, row: u32) -> u64 {
    let spread = |cell: u32| (0..=BITS).fold(0, |bits, at| bits | u64::from(cell >> at & 1) << (2 * at));
    spread(column) << 1 | spread(row)
}

/// The even bits.
fn gather(mut bits: u64) -> u32 {
    let masks = [
        0x5555_5555_5555_5555,
        0x3333_3333_3333_3333,
        0x0f0f_0f0f_0f0f_0f0f,
        0x00ff_00ff_00ff_00ff,
        0x0000_ffff_0000_ffff,
    ];
    for (step, mask) in masks.into_iter().enumerate() {
        bits &= mask;
        bits |= bits >> (1 << step);
    }
    bits as u32
}

impl Place {
    pub(super) fn is_valid(self) -> bool {
        self.longitude.abs() <= MAX_LONGITUDE && self.latitude.abs() <= MAX_LATITUDE
    }

    /// The middle of a score's cell.
    #[expect(clippy::cast_sign_loss, reason = "a negative score is no place, and counts as 0")]
    pub(super) fn of_score(score: f64) -> Self {
        Self {
            longitude: middle(gather(score as u64 >> 1), MAX_LONGITUDE),
            latitude: middle(gather(score as u64), MAX_LATITUDE),
        }
    }

    pub(super) fn score(self) -> f64 {
        interleave(cell(self.longitude, MAX_LONGITUDE), cell(self.latitude, MAX_LATITUDE)) as f64
    }

    /// Its standard geohash, of which the bits suffice for ten characters. Redis adds a zero.
    pub(super) fn geohash(self) -> Vec<u8> {
        let bits = interleave(cell(self.longitude, MAX_LONGITUDE), cell(self.latitude, 90.0));
        let character = |at: u32| b"0123456789bcdefghjkmnpqrstuvwxyz"[(bits >> (2 * BITS - 5 * at)) as usize & 0x1f];
        (1..=10).map(character).chain(*b"0").collect()
    }

    /// By the haversine formula, in metres.
    pub(super) fn distance_m(self, other: Self) -> f64 {
        let from = self.latitude.to_radians();
        let to = other.latitude.to_radians();
        let across = ((other.longitude.to_radians() - self.longitude.to_radians()) / 2.0).sin();
        if across == 0.0 {
            return RADIUS_M * (to - from).abs();
        }
        let along = ((to - from) / 2.0).sin();
        2.0 * RADIUS_M
            * (along * along + from.cos() * to.cos() * across * across)
                .min(1.0)
                .sqrt()
                .asin()
    }
}

/// What a search covers around its centre.
#[derive(Debug, Clone, Copy)]
pub(super) enum Area {
    Circle { radius_m: f64 },
    Rectangle { width_m: f64, height_m: f64 },
}

impl Area {
    /// How far a place is from the centre, if it is inside.
    pub(super) fn distance_m(self, centre: Place, place: Place) -> Option<f64> {
        match self {
            Self::Circle { radius_m } => Some(centre.distance_m(place)).filter(|distance_m| *distance_m <= radius_m),
            Self::Rectangle { width_m, height_m } => {
                let corner = Place {
                    longitude: centre.longitude,
                    latitude: place.latitude,
                };
                let is_inside =
                    corner.distance_m(centre) <= height_m / 2.0 && place.distance_m(corner) <= width_m / 2.0;
                is_inside.then(|| centre.distance_m(place))
            }
        }
    }

    /// Ascending ranges of scores that hold all places inside.
    pub(super) fn cover(self, centre: Place) -> Vec<Range<u64>> {
        let (across_m, along_m) = match self {
            Self::Circle { radius_m } => (radius_m, radius_m),
            Self::Rectangle { width_m, height_m } => (width_m / 2.0, height_m / 2.0),
        };
        let along = (along_m / RADIUS_M).to_degrees();
        // A degree of longitude is shortest at the latitude that is farthest from the equator.
        let farthest = (centre.latitude.abs() + along).min(MAX_LATITUDE).to_radians();
        let sine = (across_m / RADIUS_M / 2.0).min(std::f64::consts::FRAC_PI_2).sin() / farthest.cos();
        let across = 2.0 * sine.min(1.0).asin().to_degrees();
        let cells = |middle: f64, reach: f64, max: f64| -> Option<RangeInclusive<u32>> {
            // The margin is for rounding.
            let reach = reach + 1e-6;
            let low = (middle - reach).max(-max);
            let high = (middle + reach).min(max);
            (low <= high).then(|| cell(low, max).saturating_sub(1)..=cell(high, max) + 1)
        };
        let rows = cells(centre.latitude, along, MAX_LATITUDE).unwrap_or(0..=0);
        // It may reach around the date line.
        let columns = [-360.0, 0.0, 360.0].map(|turn| cells(centre.longitude + turn, across, MAX_LONGITUDE));
        let spans = columns
            .iter()
            .flatten()
            .chain([&rows])
            .map(|cells| cells.end() - cells.start());
        let shift = (spans.max().unwrap_or(0) / SPAN_CELLS + 1).next_power_of_two().ilog2();
        let coarse = |cells: &RangeInclusive<u32>| cells.start() >> shift..=cells.end() >> shift;
        let mut starts = Vec::new();
        for column in columns.iter().flatten().flat_map(coarse) {
            starts.extend(coarse(&rows).map(|row| interleave(column << shift, row << shift)));
        }
        starts.sort_unstable();
        starts.dedup();
        starts
            .into_iter()
            .map(|start| start..start + (1 << (2 * shift)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cover_holds_every_place_of_its_area_also_near_the_poles_and_the_date_line() {
        let place = |longitude, latitude| Place::of_score(Place { longitude, latitude }.score());
        let longitudes = [-180.0, -179.99, -120.0, -0.001, 0.0, 13.4, 179.9, 180.0];
        let latitudes = [-85.05, -60.0, -0.001, 0.0, 52.5, 84.9, MAX_LATITUDE];
        let places: Vec<_> = longitudes
            .iter()
            .flat_map(|east| latitudes.map(|north| place(*east, north)))
            .collect();
        for (centre, other) in places
            .iter()
            .flat_map(|centre| places.iter().map(move |other| (*centre, *other)))
        {
            let radius_m = centre.distance_m(other);
            for area in [
                Area::Circle { radius_m },
                Area::Rectangle {
                    width_m: 2.0 * radius_m,
                    height_m: 3.0 * radius_m,
                },
            ] {
                let cover = area.cover(centre);
                let is_covered = cover
                    .iter()
                    .any(|range| (range.start as f64..range.end as f64).contains(&other.score()));
                assert!(
                    is_covered || area.distance_m(centre, other).is_none(),
                    "{centre:?} {other:?} {area:?}"
                );
                assert!(cover.len() <= 50);
            }
        }
    }
}
