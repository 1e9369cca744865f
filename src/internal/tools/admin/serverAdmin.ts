/**
 * What an operator does to a server that he has no definition of. What wakes a server needs the record of its definition:
 * who is hosted is woken by the index of its definition, others by their own bells.
 */
import * as Effect from "effect/Effect"
import * as Option from "effect/Option"
import * as Result from "effect/Result"
import type { BackendError } from "../../../BackendError.ts"
import { DeadLetterNotFound } from "../../../DgenQueue.ts"
import type { Tenant } from "../../../Tenant.ts"
import type { Transaction } from "../../../Transaction.ts"
import type * as Tuple from "../../../Tuple.ts"
import { closestNames } from "../../diagnostics/closestNames.ts"
import { formatValue } from "../../diagnostics/formatValue.ts"
import { sanitizeText } from "../../diagnostics/sanitize.ts"
import { checksumOf } from "../../encoding/schemaDescription.ts"
import * as DeadLetters from "../../queue/deadLetters.ts"
import * as Envelopes from "../../queue/envelope.ts"
import * as Queue from "../../queue/queue.ts"
import { MAX_MESSAGE_BYTES, push, currentSendMetadata } from "../../server/client/enqueue.ts"
import { remove } from "../../server/lifecycle/kill.ts"
import * as LockAdmin from "../../server/recovery/lockAdmin.ts"
import { type Address, ServerKeys } from "../../server/storage/layout.ts"
import type { ServerManifest } from "../../server/storage/manifest.ts"
import { isId as isTimerId } from "../../server/timers/options.ts"
import { cancel } from "../../server/timers/set.ts"
import { CurrentTenant } from "../../tenant/service.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import { DefinitionUnknown, InvalidMessage, type NameNotFound, type ServerLookupError } from "./errors.ts"
import { requireDefinition, requireName, requireServer } from "./lookup.ts"
import { formatMismatch, validatePayload, explainInvalidTag } from "./messageCheck.ts"
import * as Pagination from "./pagination.ts"
import { serverKeysFor, validateAddress, findServer, readManifest, type LockInfo, toLockInfo } from "./serverList.ts"
import { formatElement } from "./tupleSyntax.ts"

/** Dead letters that one pass requeues. */
const DEAD_LETTER_BATCH_SIZE = 100

/** A server, with all that is needed to wake it. */
interface ResolvedServer {
  readonly tx: Attempt
  readonly keys: ServerKeys
  readonly manifest: ServerManifest
}

const resolveServer = Effect.fnUntraced(function*(
  { name, tuid }: Address
): Effect.fn.Return<ResolvedServer, NameNotFound | DefinitionUnknown, Transaction> {
  const tx = yield* CurrentAttempt
  const manifest = yield* readManifest(tx, name)
  if (manifest === undefined) {
    yield* requireDefinition(tx, name)
    return yield* new DefinitionUnknown({
      server: sanitizeText(name),
      tuid: formatElement(tuid),
      problem:
        `the tenant has no record of the definition ${formatValue(name)}. A program writes one when it starts or hosts ` +
        "a server of it: start one, and try again"
    })
  }
  return { tx, manifest, keys: new ServerKeys(tx.prefix, tuid, { name, hosted: manifest.hosted }) }
})

/** The error for a missing dead letter, with suggestions from the oldest ones. */
const deadLetterNotFound = (
  tx: Attempt,
  keys: ServerKeys,
  id: string
): Effect.Effect<never, DeadLetterNotFound> =>
  Effect.flatMap(DeadLetters.peek(tx, keys, DEAD_LETTER_BATCH_SIZE, undefined), (rows) => {
    const suggestions = closestNames(formatValue(id), rows.map((row) => formatElement(row.id)))
    return Effect.fail(new DeadLetterNotFound({ id: formatValue(id), suggestions }))
  })

/** Puts a dead letter back at the end of the queue. */
export const requeueDeadLetter = Effect.fnUntraced(function*(
  name: string,
  tuid: Tuple.Tuple,
  id: string
): Effect.fn.Return<void, ServerLookupError | DefinitionUnknown | DeadLetterNotFound, Transaction> {
  const { keys, tx } = yield* resolveServer(yield* findServer(yield* CurrentAttempt, name, tuid))
  if (!(yield* DeadLetters.requeue(tx, keys, id))) return yield* deadLetterNotFound(tx, keys, id)
})

/** The version of the commit that a dead letter's name is of; -1 for a row that none wrote. */
const commitVersionOf = (id: string): bigint => /^[0-9a-f]{24}$/.test(id) ? BigInt(`0x${id.slice(0, 16)}`) : -1n

/** Puts all dead letters back that there were when it began, in passes. Succeeds with how many. */
export const requeueAllDeadLetters = Effect.fnUntraced(function*(
  name: string,
  tuid: Tuple.Tuple
): Effect.fn.Return<number, ServerLookupError | DefinitionUnknown | BackendError, Tenant> {
  const tenant = yield* CurrentTenant
  const [address, startVersion] = yield* transact(
    tenant,
    Effect.flatMap(CurrentAttempt, (tx) => Effect.zip(findServer(tx, name, tuid), tx.readVersion))
  )
  const requeueBatch = Effect.flatMap(
    resolveServer(address),
    ({ keys, tx }) =>
      Effect.flatMap(DeadLetters.peek(tx, keys, DEAD_LETTER_BATCH_SIZE, undefined), (rows) => {
        // one that died again meanwhile stays
        const eligible = rows.filter(({ id }) => commitVersionOf(id) <= startVersion)
        return Effect.as(
          Effect.forEach(eligible, ({ id }) => DeadLetters.requeue(tx, keys, id), { discard: true }),
          eligible.length
        )
      })
  )
  let total = 0
  for (;;) {
    const count = yield* transact(tenant, requeueBatch)
    total += count
    if (count === 0) return total
  }
})

/** Deletes a dead letter for good. */
export const removeDeadLetter = Effect.fnUntraced(function*(
  name: string,
  tuid: Tuple.Tuple,
  id: string
): Effect.fn.Return<void, ServerLookupError | DeadLetterNotFound, Transaction> {
  const tx = yield* CurrentAttempt
  const keys = serverKeysFor(tx, yield* findServer(tx, name, tuid))
  if ((yield* DeadLetters.remove(tx, keys, id)) === undefined) return yield* deadLetterNotFound(tx, keys, id)
})

/** Deletes all dead letters for good. Succeeds with how many there were. */
export const removeAllDeadLetters = Effect.fnUntraced(function*(
  name: string,
  tuid: Tuple.Tuple
): Effect.fn.Return<number, ServerLookupError, Transaction> {
  const tx = yield* CurrentAttempt
  const keys = serverKeysFor(tx, yield* findServer(tx, name, tuid))
  const count = yield* Queue.count(tx, keys.deadCount)
  DeadLetters.purge(tx, keys)
  yield* Queue.dieIfAborted(tx)
  return count
})

/** Returns the lock of a server, if it is held. Unlike the other queries, it is not a snapshot read. */
export const lock = Effect.fnUntraced(function*(
  name: string,
  tuid: Tuple.Tuple
): Effect.fn.Return<Option.Option<LockInfo>, ServerLookupError, Transaction> {
  yield* findServer(yield* CurrentAttempt, name, tuid)
  return Option.map(yield* LockAdmin.lock({ name, hosted: false }, tuid), toLockInfo)
})

/** Breaks the lock of a server: its message is queued again. Succeeds with whether it was held. */
export const unlock = Effect.fnUntraced(function*(
  name: string,
  tuid: Tuple.Tuple
): Effect.fn.Return<boolean, ServerLookupError | DefinitionUnknown, Transaction> {
  const { manifest } = yield* resolveServer(yield* findServer(yield* CurrentAttempt, name, tuid))
  return yield* LockAdmin.unlock({ name, hosted: manifest.hosted }, tuid)
})

/** Ends a server for good, with all that is kept of it. */
export const kill = Effect.fnUntraced(function*(
  name: string,
  tuid: Tuple.Tuple
): Effect.fn.Return<void, ServerLookupError | BackendError, Tenant> {
  const tenant = yield* CurrentTenant
  yield* transact(tenant, Effect.flatMap(CurrentAttempt, (tx) => findServer(tx, name, tuid)))
  // what only a hosted server has is taken away of each: nobody has to know of what kind it is
  const definition = { name, hosted: true }
  yield* remove({ definition, tenant, keys: new ServerKeys(tenant.prefix, tuid, definition) })
})

/** The options of a cast. */
export interface CastOptions {
  /** The message's idempotency key. */
  readonly idempotencyKey?: string | undefined
  /** Whether the message may create a server of a hosted definition. Default: `false`. */
  readonly create?: boolean | undefined
}

/** Casts a message, its payload as its schema encodes it to JSON. */
export const cast = Effect.fnUntraced(function*(
  name: string,
  tuid: Tuple.Tuple,
  tag: string,
  payload?: unknown,
  input?: CastOptions
): Effect.fn.Return<void, ServerLookupError | DefinitionUnknown | InvalidMessage, Transaction> {
  const { create, idempotencyKey: key } = yield* Pagination.validateOptions(input)
  if (key !== undefined && !Envelopes.isIdempotencyKey(key)) {
    return yield* Pagination.invalidOption("idempotencyKey", `must be a text of 1 to ${Envelopes.MAX_IDEMPOTENCY_KEY_BYTES} bytes, not ${formatValue(key)}`)
  }
  const address = yield* validateAddress(name, tuid)
  const { keys, manifest, tx } = yield* resolveServer(address)
  // nothing would ever consume the message of a server that is not hosted and was never started
  if (!manifest.hosted || create !== true) yield* requireServer(tx, address, manifest.hosted)
  const invalidMessage = (problem: string) =>
    new InvalidMessage({ server: name, tag: typeof tag === "string" ? sanitizeText(tag) : formatValue(tag), problem })
  const message = manifest.messages.find((candidate) => candidate.tag === tag)
  if (message?.kind !== "cast") return yield* invalidMessage(explainInvalidTag(manifest, tag))
  const checkedWith = checksumOf(message.description)
  const bytes = Envelopes.tryEncode({ tag, payload, caller: undefined, key, checkedWith, ...(yield* currentSendMetadata) })
  if (Result.isFailure(bytes)) {
    const { field, problem } = bytes.failure
    const path = field === "" ? [] : field.split(".")
    return yield* invalidMessage(`its payload cannot be kept: ${formatMismatch(message.mask, { path, problem })}`)
  }
  if (bytes.success.length > MAX_MESSAGE_BYTES) {
    return yield* invalidMessage(`it has ${bytes.success.length} bytes, and at most ${MAX_MESSAGE_BYTES} fit`)
  }
  const invalid = validatePayload(message, payload)
  if (invalid !== undefined) return yield* invalidMessage(invalid)
  push(tx, keys, [bytes.success])
  yield* Queue.dieIfAborted(tx)
})

/** Cancels a timer, also one whose message is queued and has not been handled. */
export const cancelTimer = Effect.fnUntraced(function*(
  name: string,
  tuid: Tuple.Tuple,
  id: string
): Effect.fn.Return<void, ServerLookupError, Transaction> {
  if (!isTimerId(id)) {
    return yield* Pagination.invalidOption("id", `must be a timer's id, not ${formatValue(id)}`)
  }
  const tx = yield* CurrentAttempt
  const keys = serverKeysFor(tx, yield* findServer(tx, name, tuid))
  yield* requireName(tx, "timer", id, keys.timerIds)
  yield* cancel(keys, id)
})
