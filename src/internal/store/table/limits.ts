/**
 * Limits on timeouts, timestamps and ids that several modules must agree on, with checks for stored values and a source
 * of such ids.
 */
import { writeSequenceId } from "../../base/encoding/sequenceId.ts"
import { memoizeAcrossCopies } from "../../base/platform/acrossCopies.ts"

/** Maximum timeout of a call. A call that is older than this has no waiting caller. */
export const MAX_CALL_TIMEOUT_MILLIS = 24 * 60 * 60 * 1000

/** Length in bytes of a tenant layer's unique id. */
export const INSTANCE_ID_BYTES = 20

/** Largest absolute timestamp that `Date` can represent. */
const MAX_DATE_MILLIS = 8.64e15

/** Returns whether an untrusted value is a valid timestamp in milliseconds. */
export const isTime = (millis: unknown): millis is number =>
  typeof millis === "number" && Math.abs(millis) <= MAX_DATE_MILLIS

/** Returns whether an untrusted value is a non-negative safe integer. */
export const isCount = (value: unknown): value is number => Number.isSafeInteger(value) && (value as number) >= 0

/** Returns a function that makes ids of `INSTANCE_ID_BYTES` from a backend's process id and a sequence number. */
export const makeIdSource = (name: string): (backend: { readonly processId: Uint8Array }) => Uint8Array => {
  const counterOf = memoizeAcrossCopies(`ids/${name}`, (_processId: Uint8Array) => ({ next: 0 }))
  return ({ processId }) => {
    const id = new Uint8Array(INSTANCE_ID_BYTES)
    const counter = counterOf(processId)
    writeSequenceId(id, processId, counter.next)
    counter.next++
    return id
  }
}
