#[path = "exercise.rs"]
mod exercise;

use proptest::prelude::*;

use super::*;
use crate as engine;

type Model = Vec<(Vec<u8>, Vec<u8>)>;

fn splice(collection: &mut Collection, ranks: &Range<u64>, added: &[(Vec<u8>, Vec<u8>)], scrap: &mut Scrap) {
    let added: Vec<Element<'_>> = added.iter().map(|(name, value)| (&name[..], &value[..])).collect();
    let mut edits = Vec::new();
    put_edit(&mut edits, ranks, &added);
    assert!(are_edits(&edits));
    collection.edit(&edits, scrap);
}

fn read(collection: &Collection, ranks: Range<u64>, is_backwards: bool) -> Model {
    let mut seen = Vec::new();
    collection.elements().visit(ranks, is_backwards, &mut |name, value| {
        seen.push((name.to_vec(), value.to_vec()));
        true
    });
    seen
}

fn built(kind: u8, model: &Model) -> Collection {
    let mut collection = Collection::new(kind);
    splice(&mut collection, &(0..0), model, &mut Scrap::default());
    collection
}

fn numbered(count: u64) -> Model {
    (0..count)
        .map(|number| (vec![], number.to_le_bytes().to_vec()))
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn a_list_follows_its_model_and_its_stored_form_shows_no_shape(
        steps in prop::collection::vec((0..1_001_u64, 0..4_usize, 0..4_usize, 0..40_usize), 1..60),
    ) {
        let mut list = Collection::new(LIST);
        let mut model = Model::new();
        let mut scrap = Scrap::default();
        for (serial, (at, removed, added, len)) in steps.into_iter().enumerate() {
            let start = at * model.len() as u64 / 1_000;
            let ranks = start..(start + [0, 1, 30, 900][removed]).min(model.len() as u64);
            let (count, len) = if len == 0 { (2, 5_000) } else { ([0, 1, 3, 1_100][added], len) };
            let added: Model = (0..count).map(|number| (vec![], vec![(serial + number) as u8; len])).collect();
            let earlier = list.clone();
            let before = model.clone();
            splice(&mut list, &ranks, &added, &mut scrap);
            model.splice(ranks.start as usize..ranks.end as usize, added);
            list.elements().check();
            scrap.free(7);
            prop_assert!(read(&earlier, 0..u64::MAX, false) == before, "a clone has changed");
            prop_assert!(read(&list, 0..u64::MAX, false) == model);
            let part = model.iter().take(ranks.end as usize).skip(start as usize).rev();
            prop_assert!(read(&list, ranks, true).iter().eq(part));
            prop_assert_eq!(list.clone().into_stored().0, built(LIST, &model).into_stored().0);
        }
    }

    #[test]
    fn names_are_found_where_they_share_long_prefixes(numbers in prop::collection::vec(0..900_u16, 1..1_500)) {
        let mut set = Collection::new(2);
        let mut model = Model::new();
        let mut scrap = Scrap::default();
        for number in numbers {
            let name = [&vec![7; usize::from(number % 3) * 9][..], &number.to_be_bytes()].concat();
            let found = model.binary_search_by(|(own, _)| own.cmp(&name));
            let (Ok(rank) | Err(rank)) = found;
            let expected = (rank as u64, found.ok().map(|rank| &model[rank].1[..]));
            prop_assert_eq!(set.elements().search(&name), expected);
            let removed = usize::from(found.is_ok());
            let added = vec![(name, vec![number as u8])];
            let added = if found.is_ok() && number % 2 == 0 { vec![] } else { added };
            splice(&mut set, &(rank as u64..(rank + removed) as u64), &added, &mut scrap);
            model.splice(rank..rank + removed, added);
        }
        set.elements().check();
        prop_assert_eq!(set.into_stored().0, built(2, &model).into_stored().0);
    }

    #[test]
    fn a_bookmark_changes_no_edit(edits in prop::collection::vec((0..1_200_u16, 0..3_u64, 0..60_u64), 1..60), len in 1..600_u16) {
        let model: Model = (0..len).map(|n| ((2 * n).to_be_bytes().to_vec(), vec![0; usize::from(n % 140)])).collect();
        let mut marked = built(2, &model);
        let mut scrap = Scrap::default();
        let mut plain = built(2, &model);
        for (number, distance, removed) in edits {
            let (bookmark, _) = marked.elements().find(&number.to_be_bytes());
            let start = bookmark.rank + distance / 2;
            let ranks = start..start + if removed < 50 { removed % 2 } else { removed };
            marked.splice_after(bookmark, ranks.clone(), &[], &mut scrap, None);
            plain.splice(ranks, &[], &mut scrap, None);
            prop_assert!(read(&marked, 0..u64::MAX, false) == read(&plain, 0..u64::MAX, false));
        }
        marked.elements().check();
    }

    #[test]
    fn procedures_reach_the_shard_and_its_snapshots_as_their_leader_ran_them(data in prop::collection::vec(any::<u8>(), 100..300)) {
        exercise::exercise(&data);
    }

    #[test]
    fn any_bytes_are_edits_or_are_refused(bytes in prop::collection::vec(0..6_u8, 0..24)) {
        let mut list = built(LIST, &numbered(200));
        if are_edits(&bytes) {
            list.edit(&bytes, &mut Scrap::default());
        }
        list.elements().check();
    }
}

#[test]
fn the_digest_of_a_list_covers_its_order() {
    let mut swapped = numbered(500);
    swapped.swap(100, 400);
    assert_ne!(
        built(LIST, &swapped).into_stored().0,
        built(LIST, &numbered(500)).into_stored().0
    );
}

/// Replicas of different releases compare state hashes and costs.
#[test]
fn the_stored_form_and_the_cost_are_frozen() {
    let list = built(LIST, &numbered(500));
    assert_eq!(list.elements().size().cost(3), 8_893);
    assert_eq!(u64_at(&list.into_stored().0, 18), 11_343_158_671_457_532_991);
    assert_eq!(
        built(LIST, &numbered(1)).into_stored().0,
        [1, 1, 0, 8, 0, 0, 0, 0, 0, 0, 0, 0]
    );
}

#[test]
fn a_long_range_is_detached_and_freed_in_steps() {
    let mut list = built(LIST, &numbered(100_000));
    let mut scrap = Scrap::default();
    splice(&mut list, &(1..99_999), &[], &mut scrap);
    assert_eq!(list.elements().size(), Size { count: 2, bytes: 20 });
    let mut steps = 0;
    while !scrap.is_empty() {
        scrap.free(100);
        steps += 1;
    }
    assert!(steps > 20, "{steps}");
}
