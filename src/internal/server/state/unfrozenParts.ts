/**
 * Finds a change in place of a byte array or a `URL` in a state. Freezing does not stop `bytes[0] = 1` or
 * `url.searchParams.set`, so such a part is compared with a snapshot after each handler.
 *
 * The cost of a message must not grow with the unchanged part of a state. So only the terms among the declared fields
 * are watched, and not the items of records and of components. Of each term, at most `MAX_WATCHED_BYTES` are watched.
 * A sample of the runs compares the rest (`snapshot.ts`).
 */
import { isBytes } from "../../base/platform/realms.ts"
import { containerOf, copyOther, equalsCopy } from "./containers.ts"
import { resolvePlan, type StoragePlan } from "./storagePlan.ts"

export interface WatchedPart {
  readonly part: Uint8Array | URL
  readonly snapshot: object
}

const MAX_WATCHED_BYTES = 100_000

/** Comparing a small part costs about as much as comparing this many bytes. */
const MIN_PART_BYTES = 1_000

const NONE: ReadonlyArray<WatchedPart> = []

const watchedByTerm = new WeakMap<object, ReadonlyArray<WatchedPart>>()

const watchTerm = (term: object): ReadonlyArray<WatchedPart> => {
  const watched: Array<WatchedPart> = []
  let freeBytes = MAX_WATCHED_BYTES
  const visit = (part: unknown): void => {
    if (typeof part !== "object" || part === null) return
    if (!isBytes(part) && !(part instanceof URL)) return containerOf(part)?.partsOf(part).forEach(visit)
    const size = Math.max(isBytes(part) ? part.length : 0, MIN_PART_BYTES)
    if (size > freeBytes) return
    freeBytes -= size
    watched.push({ part, snapshot: copyOther(part) })
  }
  visit(term)
  watchedByTerm.set(term, watched)
  return watched
}

/** Returns the watched parts of a state. A part gets its snapshot when it is first seen. */
export const watchUnfrozen = (plan: StoragePlan, value: unknown): ReadonlyArray<WatchedPart> => {
  if (typeof value !== "object" || value === null) return NONE
  const target = resolvePlan(plan, value)
  if (target.kind === "term") return watchedByTerm.get(value) ?? watchTerm(value)
  if (target.kind === "components") return NONE
  let watched = NONE
  for (const name of target.names) {
    const parts = watchUnfrozen(target.fields.get(name)!.plan, value[name as never])
    if (parts.length > 0) watched = watched.concat(parts)
  }
  return watched
}

/** Undoes each change, so that the next handler is not blamed for it. Returns whether there was one. */
export const undoChanges = (watched: ReadonlyArray<WatchedPart>): boolean => {
  const changed = watched.filter(({ part, snapshot }) => !equalsCopy(part, snapshot))
  for (const { part, snapshot } of changed) {
    if (part instanceof URL) part.href = (snapshot as URL).href
    else part.set(snapshot as Uint8Array)
  }
  return changed.length > 0
}
