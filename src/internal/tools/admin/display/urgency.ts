/** The order in which an operator should read problems. The dashboard's page bundles this file, so it imports nothing. */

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

export const isStuckReason = (tag: string): boolean => STUCK_REASONS.some((reason) => reason === tag)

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

/** A lower rank is more urgent. A kind that is not listed here counts as blocking, so that a new kind comes first. */
const rankOf = (tag: string): number => DEAD.has(tag) ? 2 : NOT_BLOCKING.has(tag) ? 1 : 0

/** Sorts groups of problems, such as those of one server, by their most urgent problem. */
export const mostUrgentFirst = <Group extends ReadonlyArray<{ readonly _tag: string }>>(
  groups: Iterable<Group>
): ReadonlyArray<Group> => {
  const rank = (group: Group) => Math.min(...group.map(({ _tag }) => rankOf(_tag)))
  return [...groups].sort((a, b) => rank(a) - rank(b))
}
