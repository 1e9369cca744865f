/**
 * Sends continuations: the one-way messages that tell a server that a job has ended (`onEnd`). The recipient is stored
 * in the job's row, so the process that ends a job needs neither the job type's definition nor the server's.
 *
 * 1. The transaction that moves a job from pending or running to finished, dead or removed also enqueues its
 *    continuation. That transaction has read the job's row, so only one transaction commits each end.
 * 2. The enqueue reads no key of the server and ignores `maxQueueLength`. It therefore cannot fail or conflict.
 * 3. The payload is built in the JSON form of `definition/continuation.ts`. It contains the job's stored data as it is.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type * as Tuple from "../../../Tuple.ts"
import { getCodec, unpackValue } from "../../base/encoding/codec.ts"
import { deriveIdentity } from "../../base/encoding/identity.ts"
import { ElementSchema } from "../../base/encoding/tuple/schema.ts"
import * as Envelopes from "../../queue/envelope.ts"
import { InboxKeys, push } from "../../queue/inbox.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { type ContinuationTarget, getContinuationSource } from "../definition/continuation.ts"
import type { InvalidOption } from "../definition/errors.ts"
import { invalidOption, type JobScope } from "../definition/model.ts"
import { countOnCommit } from "./metrics.ts"
import { type JobBody, readData, type StoredJobRow, truncateError } from "./row.ts"

/** How a job ended. `result` is the encoded value that the handler of a durable action returned. */
export interface JobEnding {
  readonly state: "finished" | "dead" | "removed"
  readonly error: string
  readonly body: JobBody
  readonly result?: Uint8Array | undefined
  /** Whether a dead job was cancelled. */
  readonly isCancelled?: boolean | undefined
}

/**
 * The fields of a row that determine its continuation. A requeued job keeps its `identity`, so `earlierEnds`, the
 * number of times that it has ended before, gives each message a different id.
 */
export type ContinuationFields = Pick<StoredJobRow, "identity" | "earlierEnds" | "onEnd" | "requester" | "trace">

const encodeId = (id: Tuple.Element): unknown => Result.getOrThrow(getCodec(ElementSchema).encode(id))

const dead = (error: string) => ({ _tag: "Dead", error: truncateError(error) })

const REMOVED = { _tag: "Removed" }

/** The encoded parts of a continuation. An end must be reported, so `ifUnstorable` replaces an outcome that cannot be sent. */
interface End extends Pick<StoredJobRow, "trace"> {
  /** The unique id of the message. */
  readonly identity: string
  /** The fields of the payload that name the job or the workflow's execution. */
  readonly subject: { readonly id: unknown; readonly key?: string }
  readonly outcome: unknown
  readonly ifUnstorable: (problem: string) => unknown
}

/** Enqueues the continuation of a job or of a workflow's execution. */
export const pushContinuation = (tx: Attempt, target: ContinuationTarget, end: End): void => {
  const toEnvelope = (outcome: unknown) => ({
    id: end.identity,
    tag: target.tag,
    payload: { ...end.subject, outcome },
    caller: undefined,
    trace: end.trace,
    millis: Math.floor(tx.timeMillis)
  })
  const message = Result.getOrElse(
    Envelopes.tryEncode(toEnvelope(end.outcome)),
    ({ problem }) => Envelopes.encode(toEnvelope(end.ifUnstorable(problem)))
  )
  push(tx, new InboxKeys(tx.prefix, target.tuid, target), [message])
}

const enqueue = (
  { model, tx }: JobScope,
  id: Tuple.Element,
  { earlierEnds, identity, onEnd, trace }: ContinuationFields,
  outcome: Result.Result<unknown, string>,
  ifUnstorable: End["ifUnstorable"] = (problem) => dead(`the job finished, but its data cannot be sent: ${problem}`)
): Effect.Effect<void> => {
  pushContinuation(tx, onEnd!, {
    identity: deriveIdentity(identity, "end", earlierEnds),
    subject: { id: encodeId(id) },
    trace,
    outcome: Result.getOrElse(outcome, ifUnstorable),
    ifUnstorable
  })
  return countOnCommit(tx, model.type, "continuations", 1)
}

/** Sends the continuation of a job that is removed before it ended, if it has one. */
export const sendRemoval = (jobScope: JobScope, id: Tuple.Element, row: ContinuationFields): Effect.Effect<void> =>
  row.onEnd === undefined ? Effect.void : enqueue(
    jobScope,
    id,
    row,
    Result.succeed(row.requester === undefined ? REMOVED : dead("the durable action was removed"))
  )

/** Sends the continuation of a job that ends, if it has one. The job's data must not have been cleared yet. */
export const sendContinuation = (
  jobScope: JobScope,
  id: Tuple.Element,
  row: StoredJobRow,
  { body, error, isCancelled, result, state }: JobEnding
): Effect.Effect<void> => {
  if (row.onEnd === undefined) return Effect.void
  if (state === "removed") return sendRemoval(jobScope, id, row)
  if (state === "dead" && !isCancelled) return enqueue(jobScope, id, row, Result.succeed(dead(error)))
  // A job with a requester is a durable action: a side effect that this server has asked for. It reports its handler's
  // value instead of its data.
  if (row.requester !== undefined) {
    const value = result === undefined ? Result.succeed(null) : unpackValue(result)
    return enqueue(jobScope, id, row, Result.map(value, (value) => ({ _tag: "Succeeded", value })))
  }
  return Effect.flatMap(
    readData(jobScope.tx, jobScope.keys, id, { ...row, body }),
    ({ data }) => {
      const withData = (_tag: string) => Result.map(unpackValue(data), (data) => ({ _tag, data }))
      // A cancel is stored as a removal with data, which `Jobs.Ended` decodes as `Cancelled`.
      return isCancelled
        ? enqueue(jobScope, id, row, withData("Removed"), () => REMOVED)
        : enqueue(jobScope, id, row, withData("Finished"))
    }
  )
}

/**
 * Validates an `onEnd` option and returns its recipient. The message's schema must accept each outcome. This includes
 * `data`, if it is given, because two schemas of the same type can have different encodings.
 */
export const resolveContinuation = Effect.fnUntraced(function*(
  { model, tx }: JobScope,
  id: Tuple.Element,
  onEnd: unknown,
  data: Uint8Array | undefined
): Effect.fn.Return<ContinuationTarget, InvalidOption> {
  const source = getContinuationSource(onEnd)
  if (source === undefined) {
    return yield* invalidOption(model, "onEnd", "must be created with the continuation method of a server definition")
  }
  const target = yield* source.resolve(tx)
  const finished = data === undefined ? [] : [{ _tag: "Finished", data: Result.getOrUndefined(unpackValue(data)) }]
  for (const outcome of [REMOVED, dead(""), ...finished]) {
    const problem = source.validate({ id: encodeId(id), outcome })
    if (problem === undefined) continue
    const subject = `the message "${target.tag}" of ${target.name}`
    return yield* invalidOption(model, "onEnd", `requires that ${subject} is Jobs.Ended of this job's data: ${problem}`)
  }
  return target
})
