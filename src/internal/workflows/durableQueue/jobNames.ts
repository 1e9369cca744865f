/**
 * Names the jobs that hold the elements of Effect's persisted queues, on which a workflow's `DurableQueue` is built.
 *
 * Effect accepts any string as a name or an id, but a store key is short and must be valid UTF-8. Any other string is
 * therefore replaced by its digest.
 */
import { hash } from "node:crypto"
import type * as Tuple from "../../../Tuple.ts"
import { QUEUE_ELEMENT_PATTERN } from "../../base/platform/effectInternals.ts"
import { TYPE_PREFIXES } from "../../jobs/definition/typeNames.ts"

/** Maximum number of UTF-16 code units of a name that a store key contains. */
const MAX_NAME_LENGTH = 256

/** Hashes the code units of a string, so that strings with different lone surrogates have different digests. */
const digestOf = (text: string): Uint8Array => new Uint8Array(hash("sha256", Buffer.from(text, "utf16le"), "buffer"))

/** Returns a tuple element that identifies a name. It is the name itself if that fits in a key. */
export const nameToElement = (name: string): string | Uint8Array =>
  name.length <= MAX_NAME_LENGTH && name.isWellFormed() ? name : digestOf(name)

/** Returns the job type of a persisted queue. */
export const queueJobType = (name: string): Tuple.Element => [TYPE_PREFIXES.queue, nameToElement(name)]

/**
 * Matches the names of the two entries that a `DurableQueue` element has in a workflow's history: the offer that has
 * enqueued it, and the deferred with its result. The groups are the queue's name and the element's id.
 */
const QUEUE_ELEMENT = new RegExp(`^(?:offer/)?${QUEUE_ELEMENT_PATTERN}(?:#[0-9]+)?$`, "s")

/** Returns the job of the `DurableQueue` element to which a history entry belongs, if there is one. */
export const toQueueJob = (name: string) => {
  const [, queue, id] = QUEUE_ELEMENT.exec(name) ?? []
  return queue === undefined ? undefined : { type: queueJobType(queue), id: nameToElement(id!) }
}
