//! A pseudo-random permutation that needs no memory.

const ODD_FACTORS: [u64; 3] = [0x9e37_79b9_7f4a_7c15, 0xbf58_476d_1ce4_e5b9, 0x94d0_49bb_1331_11eb];

/// Returns the element at `index` of a fixed permutation of `0..count`.
pub fn shuffled(mut index: u64, count: u64) -> u64 {
    assert!(index < count);
    let mask = count.next_power_of_two() - 1;
    // Each step permutes `0..=mask`, so the walk ends at the latest where it began (cycle walking).
    loop {
        for factor in ODD_FACTORS {
            index = (index + 1).wrapping_mul(factor) & mask;
            index ^= index >> (mask.count_ones() / 2 + 1);
        }
        if index < count {
            return index;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_number_appears_once_and_about_half_of_the_steps_descend() {
        for count in [1, 2, 1_000, 1_024, 1_025] {
            let mut numbers: Vec<u64> = (0..count).map(|index| shuffled(index, count)).collect();
            let descents = numbers.windows(2).filter(|pair| pair[0] > pair[1]).count() as u64;
            assert!(descents.abs_diff(count / 2) <= 1 + count / 10, "{descents} of {count}");
            numbers.sort_unstable();
            assert!(numbers.into_iter().eq(0..count));
        }
    }
}
