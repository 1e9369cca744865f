/**
 * The array parameters of the SQL procedure `commit` (`commitFunctions.ts`), which commits a group of _requests_, each
 * one transaction. The procedure's declaration and its calls are both built from them, so they cannot differ.
 */

/**
 * The parameters that describe the requests of a group. `versions` has the read version of each request. The others are
 * sets of parallel arrays, in which `*_requests` gives the 1-based number of the request that an element belongs to.
 * A NULL in `write_values` clears the key. `write_stamps` is the 1-based position of a versionstamp in the key, the
 * negated position of a versionstamp in the value, or 0.
 */
export const REQUEST_SIGNATURE = {
  versions: "bigint",
  read_requests: "int",
  read_keys: "bytea",
  range_requests: "int",
  range_begins: "bytea",
  range_ends: "bytea",
  clear_requests: "int",
  clear_begins: "bytea",
  clear_ends: "bytea",
  write_requests: "int",
  write_keys: "bytea",
  write_values: "bytea",
  write_stamps: "int",
  add_requests: "int",
  add_keys: "bytea",
  add_operands: "bytea"
} as const

/**
 * The parameters that merge the writes of a group, so that `commit` need not sort them unless it rejects a request.
 * `overwritten` has the 1-based positions in `write_keys` of the writes that a later one replaces. If a key has several
 * atomic adds, `sum_keys` and `sums` replace all adds of the group.
 */
export const MERGE_SIGNATURE = { overwritten: "int", sum_keys: "bytea", sums: "bytea" } as const

/** The parameters that describe speculative reads. A NULL value means that the range is expected to be empty. */
export const SPECULATION_SIGNATURE = {
  speculative_requests: "int",
  speculative_begins: "bytea",
  speculative_ends: "bytea",
  speculative_values: "bytea"
} as const
