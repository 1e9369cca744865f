/**
 * Implements `emit` and `emitTx`, which append an event to a server's log. An invalid event is rejected before anything
 * is written. The same transaction records which fields are secret, so that the tools can redact them.
 */
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { recordMetricSync } from "../../../base/telemetry/metrics.ts"
import { traced } from "../../../base/telemetry/tracing.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { dieIfAborted } from "../../../store/transaction/failures/failures.ts"
import { guardOperation } from "../../../store/transaction/guards/operationGuard.ts"
import type { InvalidOption, InvalidPayload, PayloadTooLarge } from "../../definition/errors/errors.ts"
import type { Definition, EventLogDefinition } from "../../definition/model/model.ts"
import { invalidOption } from "../../definition/options/parse.ts"
import { serverIdentity } from "../../storage/layout/layout.ts"
import { checkPayloadSize, invalidPayload, MAX_MESSAGE_BYTES } from "../../storage/layout/payloadErrors.ts"
import type { ServerAccess } from "../../storage/layout/serverAccess.ts"
import type { ClientTarget, Recipient } from "../../storage/layout/target.ts"
import { declareEventSecrets, hasSecretEvents } from "../../storage/manifest/manifest.ts"
import { type EncodedEvent, encodeEvent } from "./entry.ts"
import { type EventLogKeys, getEventLogKeys } from "./layout.ts"
import { appendEvent } from "./log.ts"
import { ensureRetention } from "./maintenance.ts"
import { getEventMetrics } from "./metrics.ts"

/** Estimated transaction size of an append, apart from the event and the tuid, in bytes. */
const APPEND_OVERHEAD_BYTES = 500

/** Estimated number of times that the tuid counts in an append's keys, values and conflict ranges. */
const TUID_COPIES = 8

/** Fails if a definition has no event log. The types rule that out, so only untyped callers see this error. */
export const requireEvents = ({ events, name }: Definition): Effect.Effect<EventLogDefinition, InvalidOption> =>
  events === undefined
    ? invalidOption(name, "events", "must be set in the definition to use its event log")
    : Effect.succeed(events)

const encode = (server: Recipient, event: unknown) =>
  Effect.flatMapEager(
    requireEvents(server.definition),
    (events): Effect.Effect<EncodedEvent, InvalidPayload | PayloadTooLarge> => {
      const encoded = encodeEvent(events, event)
      if (Result.isFailure(encoded)) return Effect.fail(invalidPayload(server, "event", encoded.failure))
      const checked = checkPayloadSize(server, "event", encoded.success.contents, MAX_MESSAGE_BYTES)
      return Result.isFailure(checked) ? Effect.fail(checked.failure) : Effect.succeed(encoded.success)
    }
  )

const append = (
  tx: Attempt,
  { definition, keys }: Recipient,
  encoded: EncodedEvent,
  context: Context.Context<never>
): void => {
  keys.eventLog ??= getEventLogKeys(tx.prefix, definition.name, keys.tuid)
  appendEvent(tx, keys.eventLog as EventLogKeys, encoded)
  tx.onCommit.push(() => recordMetricSync(getEventMetrics(definition.name).emitted, 1, context))
  ensureRetention(tx.keyspace, definition)
}

/** Appends an event in the current transaction. */
export const emitTx = ({ context, server, tx }: ServerAccess, event: unknown) =>
  Effect.flatMapEager(
    encode(server, event),
    (encoded) =>
      Effect.flatMapEager(declareEventSecrets(tx, server.definition), () => {
        append(tx, server, encoded, context)
        return dieIfAborted(tx)
      })
  )

/** Appends an event in a transaction that other emits and enqueues may share. */
export const emit = (target: ClientTarget, event: unknown) => {
  const { definition, keys, tenant } = target
  const commit = (encoded: EncodedEvent, context: Context.Context<never>) =>
    tenant.enqueueBatcher.enqueue(
      encoded.contents.length + APPEND_OVERHEAD_BYTES + TUID_COPIES * keys.prefix.length,
      (tx) => append(tx, target, encoded, context),
      hasSecretEvents(definition) ? { keys: [], run: (tx) => declareEventSecrets(tx, definition) } : undefined,
      keys.prefixString
    )
  const run = Effect.contextWith((context: Context.Context<never>) =>
    Effect.flatMap(encode(target, event), (encoded) => commit(encoded, context))
  )
  const span = () => ({ name: `emit ${target.definition.name}`, attributes: serverIdentity(target) })
  return guardOperation("emit", traced(run, span))
}
