//! `GEOSEARCH`, `GEORADIUS` and their kin.

use super::grid::{Area, Place};
use super::{PLACE_WORK, place_at, place_of, shown_distance, shown_place, unit_at};
use crate::collections::algebra::Members;
use crate::collections::members::ranked;
use crate::collections::pile::Pile;
use crate::collections::zset::{self, len_of};
use crate::collections::{Call, End, Outcome, reply};
use crate::number::parse_f64;
use crate::parser::Args;
use crate::value::{Error, Value, shown};
use crate::word::{Word, integer};

/// How a command takes its arguments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    /// A place and a radius follow the key. With whether it may store.
    AroundPlace(bool),
    /// The same with a member.
    AroundMember(bool),
    /// Options give the centre and the area.
    Search,
    /// The same, after a destination.
    Store,
}

/// The position of the key that a command of the first two forms stores in.
pub(crate) fn destination(args: Args<'_>) -> Option<usize> {
    let mut found = None;
    let mut at = 5;
    while at + 1 < args.len() {
        if matches!(Word::new(args.at(at)).as_str(), "store" | "storedist") {
            at += 1;
            found = Some(at);
        }
        at += 1;
    }
    found
}

/// Members with their scores and their distances in the search's unit.
type Found = Pile<(f64, f64)>;

#[derive(Debug, Default)]
struct Search {
    source: usize,
    /// The key that gets the members.
    target: Option<usize>,
    stores_distances: bool,
    centre: Option<Place>,
    /// With the metres of its unit.
    area: Option<(Area, f64)>,
    /// The end at which the nearest member is.
    nearest: Option<End>,
    count: Option<usize>,
    takes_any: bool,
    /// Whether the reply has distances, scores and places.
    details: [bool; 3],
}

impl Search {
    fn new(call: &Call<'_>, form: Form) -> Result<Self, Error> {
        let source = usize::from(form == Form::Store);
        let mut search = Self {
            source,
            target: (form == Form::Store).then_some(0),
            ..Self::default()
        };
        len_of(call, source)?;
        let mut at = match form {
            Form::AroundPlace(_) => search
                .centre_on_place(call, 2)
                .and_then(|()| search.circle(call, 4))
                .map(|()| 6)?,
            Form::AroundMember(_) if len_of(call, 0)? == 0 => 5,
            Form::AroundMember(_) => search
                .centre_on_member(call, 2)
                .and_then(|()| search.circle(call, 3))
                .map(|()| 5)?,
            Form::Search | Form::Store => 2 + source,
        };
        while at < call.args.len() {
            at += 1 + search.option(call, form, at)?;
        }
        let is_general = matches!(form, Form::Search | Form::Store);
        let name = call.name.to_uppercase();
        Err(match &search {
            Self {
                target: Some(_),
                details,
                ..
            } if details.contains(&true) => {
                let what = if is_general {
                    "GEOSEARCHSTORE"
                } else {
                    "STORE option in GEORADIUS"
                };
                format!("ERR {what} is not compatible with WITHDIST, WITHHASH and WITHCOORD options").into()
            }
            Self { centre: None, .. } if is_general => {
                format!("ERR exactly one of FROMMEMBER or FROMLONLAT can be specified for {name}").into()
            }
            Self { area: None, .. } if is_general => {
                format!("ERR exactly one of BYRADIUS and BYBOX can be specified for {name}").into()
            }
            Self {
                takes_any: true,
                count: None,
                ..
            } => Error::new("ERR the ANY argument requires COUNT argument"),
            _ => return Ok(search),
        })
    }

    /// Reads one option. Returns the number of its arguments.
    fn option(&mut self, call: &Call<'_>, form: Form, at: usize) -> Result<usize, Error> {
        let is_general = matches!(form, Form::Search | Form::Store);
        let may_store = matches!(form, Form::AroundPlace(true) | Form::AroundMember(true));
        let centre = self.centre;
        let area = self.area;
        match (call.word(at).as_str(), call.args.len() - at - 1) {
            ("withdist", _) => self.details[0] = true,
            ("withhash", _) => self.details[1] = true,
            ("withcoord", _) => self.details[2] = true,
            ("any", _) => self.takes_any = true,
            ("asc", _) => self.nearest = Some(End::Front),
            ("desc", _) => self.nearest = Some(End::Back),
            ("storedist", _) if form == Form::Store => self.stores_distances = true,
            ("count", 1..) => {
                let count = usize::try_from(integer(call.args.at(at + 1))?)
                    .ok()
                    .filter(|count| *count > 0);
                self.count = Some(count.ok_or(Error::new("ERR COUNT must be > 0"))?);
                return Ok(1);
            }
            (word @ ("store" | "storedist"), 1..) if may_store => {
                (self.target, self.stores_distances) = (Some(1), word == "storedist");
                return Ok(1);
            }
            ("frommember", 1..) if is_general && centre.is_none() => {
                return self.centre_on_member(call, at + 1).map(|()| 1);
            }
            ("fromlonlat", 2..) if is_general && centre.is_none() => {
                return self.centre_on_place(call, at + 1).map(|()| 2);
            }
            ("byradius", 2..) if is_general && area.is_none() => return self.circle(call, at + 1).map(|()| 2),
            ("bybox", 3..) if is_general && area.is_none() => return self.rectangle(call, at + 1).map(|()| 3),
            _ => return Err(Error::SYNTAX),
        }
        Ok(0)
    }

    fn centre_on_place(&mut self, call: &Call<'_>, at: usize) -> Result<(), Error> {
        self.centre = Some(place_at(call, at)?);
        Ok(())
    }

    /// An absent key has any member, and nothing near it.
    fn centre_on_member(&mut self, call: &Call<'_>, at: usize) -> Result<(), Error> {
        let member = call.args.at(at);
        let is_absent = len_of(call, self.source)? == 0;
        let place = place_of(call, self.source, member).or(is_absent.then(Place::default));
        self.centre = Some(place.ok_or_else(|| format!("ERR member {} does not exist", shown(member)))?);
        Ok(())
    }

    fn circle(&mut self, call: &Call<'_>, at: usize) -> Result<(), Error> {
        let radius = parse_f64(call.args.at(at)).ok_or(Error::new("ERR need numeric radius"))?;
        if radius < 0.0 {
            return Err(Error::new("ERR radius cannot be negative"));
        }
        let unit_m = unit_at(call, at + 1)?;
        self.area = Some((
            Area::Circle {
                radius_m: radius * unit_m,
            },
            unit_m,
        ));
        Ok(())
    }

    fn rectangle(&mut self, call: &Call<'_>, at: usize) -> Result<(), Error> {
        let width = parse_f64(call.args.at(at)).ok_or(Error::new("ERR need numeric width"))?;
        let height = parse_f64(call.args.at(at + 1)).ok_or(Error::new("ERR need numeric height"))?;
        if width < 0.0 || height < 0.0 {
            return Err(Error::new("ERR height or width cannot be negative"));
        }
        let unit_m = unit_at(call, at + 2)?;
        self.area = Some((
            Area::Rectangle {
                width_m: width * unit_m,
                height_m: height * unit_m,
            },
            unit_m,
        ));
        Ok(())
    }

    /// The members inside, of which the first `count` are the result.
    fn find(&self, call: &mut Call<'_>) -> Result<Found, Error> {
        let mut found = Found::new();
        let Some((centre, (area, unit_m))) = self.centre.zip(self.area) else {
            return Ok(found);
        };
        let enough = self.count.filter(|_| self.takes_any).unwrap_or(usize::MAX);
        for scores in area.cover(centre) {
            let rank = |score| zset::rank_of_score(call, self.source, score as f64);
            let ranks = if found.len() < enough {
                rank(scores.start)..rank(scores.end)
            } else {
                break;
            };
            call.walk(self.source, ranks, false, |call, (name, _)| {
                let (member, score) = ranked(name);
                call.spend(PLACE_WORK);
                if let Some(distance_m) = area.distance_m(centre, Place::of_score(score)) {
                    found.push(call, &[member], (score, distance_m / unit_m))?;
                }
                Ok(found.len() < enough)
            })?;
        }
        if let Some(nearest) = self
            .nearest
            .or((self.count.is_some() && !self.takes_any).then_some(End::Front))
        {
            found.sort(call, |(_, left), (_, right)| match nearest {
                End::Front => left.1.total_cmp(&right.1),
                End::Back => right.1.total_cmp(&left.1),
            })?;
        }
        Ok(found)
    }
}

pub(crate) fn search(call: &mut Call<'_>, form: Form) -> Outcome {
    let search = Search::new(call, form)?;
    let found = search.find(call)?;
    let mut rows = call.rows();
    let mut members = Members::new();
    for (member, &(score, distance)) in found.iter().take(search.count.unwrap_or(usize::MAX)) {
        call.pace()?;
        if search.target.is_some() {
            zset::collect(
                call,
                &mut members,
                (member, if search.stores_distances { distance } else { score }),
            )?;
            continue;
        }
        let [with_distance, with_score, with_place] = search.details;
        let mut row = vec![Value::Bulk(member.into())];
        row.extend(with_distance.then(|| shown_distance(distance)));
        row.extend(with_score.then_some(Value::Integer(score as i64)));
        row.extend(with_place.then(|| shown_place(call, Place::of_score(score))));
        call.show(
            &mut rows,
            &if row.len() == 1 {
                row.remove(0)
            } else {
                Value::Array(row)
            },
        )?;
    }
    match search.target {
        Some(key) => zset::store(call, key, members),
        None => reply(rows.array()),
    }
}
