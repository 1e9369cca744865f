/**
 * The order in which an operator should read problems. A list of problems has a limit, so without this order thirty dead letters
 * could displace the one server that is blocked. The dashboard's page bundles this file, so it imports nothing.
 */

/** The kinds of problems that a server can have, causes first. */
export const STUCK_REASONS = [
  "damaged",
  "unloadableState",
  "crashing",
  "blocked",
  "undecodable",
  "abandonedLock",
  "longLock",
  "noHost",
  "blockedActions",
  "oldMessage",
  "lateTimers",
  "deadLetters",
  "deadActions",
  "unindexed"
] as const

/** Work that has ended. It waits for an operator, but holds up no other work. */
const DEAD: ReadonlySet<string> = new Set(["deadLetters", "deadActions", "deadJobs"])

/** Work that is late but may still advance, and data that may be wrong. */
const NOT_BLOCKING: ReadonlySet<string> = new Set([
  "blockedVacuum",
  "changedIndex",
  "droppedCasts",
  "laggingProjection",
  "lateTimers",
  "oldMessage",
  "overdueJobs",
  "overdueRemoval",
  "overloaded",
  "slowActivity",
  "slowJob",
  "unindexed",
  "unsettledExecution"
])

export const isDead = (tag: string): boolean => DEAD.has(tag)

/** A kind that is not listed here counts as blocking, so that a new kind is never hidden. */
export const blocksWork = (tag: string): boolean => !DEAD.has(tag) && !NOT_BLOCKING.has(tag)

/** A lower rank is more urgent. */
const rankOf = (tag: string): number => blocksWork(tag) ? 0 : isDead(tag) ? 2 : 1

/** Sorts groups of problems, such as those of one server, by their most urgent problem. */
export const mostUrgentFirst = <Group extends ReadonlyArray<{ readonly _tag: string }>>(
  groups: Iterable<Group>
): ReadonlyArray<Group> => {
  const rank = (group: Group) => Math.min(...group.map(({ _tag }) => rankOf(_tag)))
  return [...groups].sort((a, b) => rank(a) - rank(b))
}

/**
 * Returns the `limit` most urgent items, in their given order. `tagsOf` returns the kinds of an item's problems. Kinds of the same
 * rank take turns, so that many items of one kind do not hide the only item of another.
 */
export const keepMostUrgent = <A>(
  items: ReadonlyArray<A>,
  limit: number,
  tagsOf: (item: A) => ReadonlyArray<string>
): ReadonlyArray<A> => {
  const counts = new Map<string, number>()
  const ranked = items.map((item, index) => {
    const tag = tagsOf(item).toSorted((a, b) => rankOf(a) - rankOf(b))[0]!
    const turn = counts.get(tag) ?? 0
    counts.set(tag, turn + 1)
    return { item, index, turn, rank: rankOf(tag) }
  })
  const kept = ranked.sort((a, b) => a.rank - b.rank || a.turn - b.turn).slice(0, limit)
  return kept.sort((a, b) => a.index - b.index).map(({ item }) => item)
}
