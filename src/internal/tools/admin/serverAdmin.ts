/**
 * Admin operations that change or delete a server without its definition.
 *
 * An operation that notifies the server needs the manifest, because a hosted server is notified through the ready index
 * and a started server through its own watch key.
 */
import type * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Option from "effect/Option"
import * as Result from "effect/Result"
import type { BackendError } from "../../../BackendError.ts"
import { DeadLetterNotFound } from "../../../DgenQueue.ts"
import type { Tenant } from "../../../Tenant.ts"
import type { Transaction } from "../../../Transaction.ts"
import { suggest } from "../../diagnostics/closestNames.ts"
import { formatValue } from "../../diagnostics/formatValue.ts"
import { sanitizeText } from "../../diagnostics/sanitize.ts"
import { descriptionChecksum } from "../../encoding/schemaDescription.ts"
import * as DeadLetters from "../../queue/deadLetters.ts"
import * as Envelopes from "../../queue/envelope.ts"
import { DeadLetterCount } from "../../queue/layout.ts"
import * as Queue from "../../queue/queue.ts"
import { MAX_MESSAGE_BYTES, transactionSendMetadata } from "../../server/client/enqueue.ts"
import { checkSendOptions } from "../../server/client/sendOptions.ts"
import type { PurgeOptions } from "../../server/definition/purge.ts"
import { remove } from "../../server/lifecycle/kill.ts"
import * as Purge from "../../server/purge.ts"
import * as LockAdmin from "../../server/recovery/lockAdmin.ts"
import { push } from "../../server/storage/inbox.ts"
import { type Address, ServerKeys } from "../../server/storage/layout.ts"
import type { ServerManifest } from "../../server/storage/manifest.ts"
import { cancelTimer as cancelStoredTimer } from "../../server/timers/set.ts"
import { TimerIds } from "../../server/timers/storage.ts"
import { CurrentTenant } from "../../tenant/service.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import { DefinitionUnknown, InvalidMessage, type NameNotFound, type ServerLookupError } from "./errors.ts"
import * as Input from "./input.ts"
import { readManifest, requireDefinition, requireName, requireServer } from "./lookup.ts"
import { explainInvalidTag, formatMismatch, validatePayload } from "./messageCheck.ts"
import { findServer, serverKeysFor } from "./serverList.ts"
import { type LockInfo, readLockInfo } from "./serverProblems.ts"
import { formatElement } from "./tupleSyntax.ts"

/** Number of dead letters that are read for suggestions. */
const MAX_SUGGESTION_CANDIDATES = 100

/**
 * The manifest of a server's definition, and the server's keys. The keys are built with the manifest's `hosted` flag,
 * so they can be used to notify the server.
 */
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
      definition: sanitizeText(name),
      tuid: formatElement(tuid),
      problem: `the tenant has no manifest for the definition ${formatValue(name)}. Start or host ` +
        "one of its servers, which writes the manifest, and retry"
    })
  }
  return { tx, manifest, keys: new ServerKeys(tx.prefix, tuid, { name, hosted: manifest.hosted }) }
})

/** Fails with `DeadLetterNotFound`, with suggestions from the oldest dead letters. */
const deadLetterNotFound = (
  tx: Attempt,
  keys: ServerKeys,
  id: string
): Effect.Effect<never, DeadLetterNotFound> =>
  DeadLetters.peek(tx, keys, MAX_SUGGESTION_CANDIDATES, undefined).pipe(
    Effect.flatMap((rows) => suggest(formatValue(id), rows.map((row) => formatElement(row.id)))),
    Effect.flatMap((suggestions) => Effect.fail(new DeadLetterNotFound({ id: formatValue(id), suggestions })))
  )

export const requeueDeadLetter = Effect.fnUntraced(
  function*(
    { id, ...server }: Input.Server & { readonly id: string }
  ): Effect.fn.Return<void, ServerLookupError | DefinitionUnknown | DeadLetterNotFound, Transaction> {
    const { keys, tx } = yield* resolveServer(yield* findServer(yield* CurrentAttempt, server))
    if (!(yield* DeadLetters.requeue(tx, keys, id))) return yield* deadLetterNotFound(tx, keys, id)
  }
)

export const requeueAllDeadLetters = Effect.fnUntraced(
  function*(
    server: Input.Server
  ): Effect.fn.Return<number, ServerLookupError | DefinitionUnknown | BackendError, Tenant> {
    const tenant = yield* CurrentTenant
    const [address, startVersion] = yield* transact(
      tenant,
      Effect.flatMap(CurrentAttempt, (tx) => Effect.zip(findServer(tx, server), tx.readVersion))
    )
    const requeueBatch = Effect.flatMap(
      resolveServer(address),
      ({ keys, tx }) => DeadLetters.requeueBatch(tx, keys, startVersion)
    )
    let total = 0
    for (;;) {
      const count = yield* transact(tenant, requeueBatch)
      total += count
      if (count === 0) return total
    }
  }
)

export const removeDeadLetter = Effect.fnUntraced(
  function*(
    { id, ...server }: Input.Server & { readonly id: string }
  ): Effect.fn.Return<void, ServerLookupError | DeadLetterNotFound, Transaction> {
    const tx = yield* CurrentAttempt
    const keys = serverKeysFor(tx, yield* findServer(tx, server))
    if ((yield* DeadLetters.remove(tx, keys, id)) === undefined) return yield* deadLetterNotFound(tx, keys, id)
  }
)

const clearDeadLetters = Effect.fnUntraced(
  function*(server: Input.Server): Effect.fn.Return<number, ServerLookupError, Transaction> {
    const tx = yield* CurrentAttempt
    const keys = serverKeysFor(tx, yield* findServer(tx, server))
    const count = yield* Queue.count(tx, DeadLetterCount.prefixOf(keys))
    DeadLetters.purge(tx, keys)
    yield* Queue.dieIfAborted(tx)
    return count
  }
)

export const removeAllDeadLetters = (server: Input.Server) =>
  Effect.flatMap(CurrentTenant, (tenant) => transact(tenant, clearDeadLetters(server)))

/**
 * Returns the lock of a server, or `None` if it is not locked. Unlike the other queries, this is not a snapshot read.
 */
export const lock = Effect.fnUntraced(
  function*(
    ...parameters: ReadonlyArray<unknown>
  ): Effect.fn.Return<Option.Option<LockInfo>, ServerLookupError, Transaction> {
    const tx = yield* CurrentAttempt
    const { name, tuid } = yield* findServer(tx, yield* Input.decodeCall({ arguments: Input.server }, parameters))
    const held = yield* LockAdmin.lock({ name, hosted: false }, tuid)
    return Option.isNone(held) ? Option.none() : Option.some(yield* readLockInfo(tx, name, held.value))
  }
)

export const unlock = Effect.fnUntraced(
  function*(server: Input.Server): Effect.fn.Return<boolean, ServerLookupError | DefinitionUnknown, Transaction> {
    const { manifest } = yield* resolveServer(yield* findServer(yield* CurrentAttempt, server))
    return yield* LockAdmin.unlock({ name: server.definition, hosted: manifest.hosted }, server.tuid)
  }
)

export const kill = Effect.fnUntraced(
  function*(server: Input.Server): Effect.fn.Return<void, ServerLookupError | BackendError, Tenant> {
    const tenant = yield* CurrentTenant
    yield* transact(tenant, Effect.flatMap(CurrentAttempt, (tx) => findServer(tx, server)))
    // Deleting a hosted server also clears its index entries, which is harmless for a started server. Every server is
    // therefore treated as hosted, and the manifest is not needed.
    const definition = { name: server.definition, hosted: true }
    yield* remove({ definition, tenant, keys: new ServerKeys(tenant.prefix, server.tuid, definition) })
  }
)

export const purge = Effect.fnUntraced(function*(
  { definition: name, prefix }: PurgeOptions & { readonly definition: string }
): Effect.fn.Return<number, ServerLookupError | BackendError, Tenant> {
  yield* transact(yield* CurrentTenant, Effect.flatMap(CurrentAttempt, (tx) => requireDefinition(tx, name)))
  return yield* Purge.purge(name, { prefix })
})

/**
 * Options of `Admin.servers.cast`.
 *
 * @since 0.1.0
 * @category models
 */
export interface CastOptions {
  /** The message's idempotency key, from 1 to 256 bytes. */
  readonly idempotencyKey?: string | undefined
  /** How long the message may wait before it is dropped. Default: it never expires. */
  readonly timeToLive?: Duration.Input | undefined
  /** Whether the message may create a server of a hosted definition. Default: `false`. */
  readonly create?: boolean | undefined
}

export const cast = Effect.fnUntraced(function*(
  { create, definition: name, payload, tag, tuid, ...input }: Input.Server & CastOptions & {
    readonly tag: string
    readonly payload: unknown
  }
): Effect.fn.Return<void, ServerLookupError | DefinitionUnknown | InvalidMessage, Transaction> {
  const metadata = yield* transactionSendMetadata
  const terms = yield* Effect.fromResult(checkSendOptions(formatValue(name), input, metadata.millis))
  const address = { name, tuid }
  const { keys, manifest, tx } = yield* resolveServer(address)
  // Only hosted servers can be created: no consumer would handle the message of a server that was never started.
  if (!manifest.hosted || create !== true) yield* requireServer(tx, address, manifest.hosted)
  const invalidMessage = (problem: string) => new InvalidMessage({ definition: name, tag: sanitizeText(tag), problem })
  const message = manifest.messages.find((candidate) => candidate.tag === tag)
  if (message?.kind !== "cast") return yield* invalidMessage(explainInvalidTag(manifest, tag))
  const checkedWith = descriptionChecksum(message.description)
  const bytes = Envelopes.tryEncode({
    tag,
    payload,
    caller: undefined,
    checkedWith,
    ...terms,
    ...metadata
  })
  if (Result.isFailure(bytes)) {
    const { field, problem } = bytes.failure
    const path = field === "" ? [] : field.split(".")
    return yield* invalidMessage(`the payload cannot be stored: ${formatMismatch(message.mask, { path, problem })}`)
  }
  if (bytes.success.length > MAX_MESSAGE_BYTES) {
    return yield* invalidMessage(
      `the message has ${bytes.success.length} bytes, which exceeds the limit of ${MAX_MESSAGE_BYTES} bytes`
    )
  }
  const invalid = validatePayload(message, payload)
  if (invalid !== undefined) return yield* invalidMessage(invalid)
  push(tx, keys, [bytes.success])
  yield* Queue.dieIfAborted(tx)
})

export const cancelTimer = Effect.fnUntraced(
  function*(
    { id, ...server }: Input.Server & { readonly id: string }
  ): Effect.fn.Return<void, ServerLookupError, Transaction> {
    const tx = yield* CurrentAttempt
    const keys = serverKeysFor(tx, yield* findServer(tx, server))
    yield* requireName(tx, "timer", id, TimerIds.prefixOf(keys))
    yield* cancelStoredTimer(keys, id)
  }
)
