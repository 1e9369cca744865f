/**
 * Records a workflow function's offers to persisted queues like steps, so that a replay does not add the elements
 * again. The exception is a `DurableQueue` element without a result, which is offered again after a resume or a retry.
 */
import * as Cause from "effect/Cause"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type * as Exit from "effect/Exit"
import { PersistedQueueError, PersistedQueueFactory } from "effect/persistence/PersistedQueue"
import * as Schema from "effect/Schema"
import * as SchemaIssue from "effect/SchemaIssue"
import { DURABLE_QUEUE_PREFIX } from "../../base/platform/effectInternals.ts"
import { retryUntilSuccess } from "../../base/runtime/backgroundLoop.ts"
import { logWarning } from "../../base/telemetry/logging.ts"
import { decodeStored } from "../activities/activities.ts"
import { type Frame, noteStart, withFrame } from "../run/runState.ts"
import * as Exits from "../storage/exits.ts"
import { formatAddress } from "../storage/layout.ts"
import { describeCodecFailure, encodeValue } from "../storage/values.ts"

const OFFER_SCHEMAS = { successSchema: Schema.String, errorSchema: PersistedQueueError }

/** Runs an offer of a workflow's function as a recorded call. `id` is empty unless the application has chosen it. */
export const recordOffer = (
  frame: Frame,
  queue: string,
  id: string,
  offer: Effect.Effect<string, PersistedQueueError>,
  { isResumed } = { isResumed: false }
) => {
  const { address, calls, history, loop, owner, services } = frame.run
  const subject = { address, name: `the offer to "${queue}"` }
  const path = ["value", `offer/${queue}/${id}#${loop.nextOrdinal(`offer/${queue}/${id}`)}`] as const
  const exit = Effect.flatMap(Effect.exit(offer), (exit) => Exits.encodeExit(subject, OFFER_SCHEMAS, exit))
  const recorded = history.get(path)
  // A resume adds the element of a `DurableQueue` again, in case an operator has removed it.
  const mayBeRemoved = queue.startsWith(DURABLE_QUEUE_PREFIX) && recorded && (isResumed || recorded.isRetried)
  const isRepeated = mayBeRemoved && !owner.isReadOnly && history.get(["deferred", `${queue}/${id}`]) === undefined
  // The function sees only the recorded exit, so it would not retry a failure. A retry would not cure a defect.
  const name = `${formatAddress(address)}: ${subject.name}`
  const warning = `${name} cannot be repeated. If the element's job was removed, the execution keeps waiting. ` +
    "Fix the cause, and run `workflows resume`"
  const attempt = Effect.catchDefect(offer, (defect) => logWarning(warning, Cause.die(defect)))
  return calls.perform(frame.call, path, Exits.orDefectExit(exit)).pipe(
    Effect.tap(isRepeated ? services.outside(retryUntilSuccess({ component: "jobs", name }, attempt)) : Effect.void),
    Effect.flatMap((stored) => decodeStored(subject, OFFER_SCHEMAS, stored)),
    Effect.flatMap((exit) => exit as Exit.Exit<string, PersistedQueueError>)
  )
}

/** Records the offers that a workflow's function makes to the context's queues, so that a replay does not repeat them. */
export const recordOffers = (
  context: Context.Context<never>,
  { isResumed }: { readonly isResumed: boolean }
): Context.Context<never> => {
  const factory = Context.getOrUndefined(context, PersistedQueueFactory)
  if (factory === undefined) return context
  return Context.add(context, PersistedQueueFactory, {
    make: (options) =>
      Effect.map(factory.make(options), (queue) => ({
        ...queue,
        offer: (value, settings) =>
          withFrame((frame) => {
            if (frame === undefined) return queue.offer(value, settings)
            const subject = { address: frame.run.address, name: `the offer to "${options.name}"` }
            // The failure is stored, and Effect's own error, or an exception in the schema, could quote a redacted value.
            const offer = queue.offer(value, settings).pipe(
              Effect.tapDefect(() => Effect.orDie(encodeValue(subject, options.schema, value))),
              Effect.catchTag("SchemaError", (error) => {
                const message = `${subject.name}: ${describeCodecFailure(options.schema, value, error)}`
                return Effect.fail(new Schema.SchemaError(new SchemaIssue.InvalidValue({ message })))
              })
            )
            if (options.name.startsWith(DURABLE_QUEUE_PREFIX)) noteStart(frame, `offer/${options.name}/${settings?.id}`)
            if (frame.call !== undefined) return offer
            const checked = Effect.catchTag(offer, "SchemaError", Effect.die) as Effect.Effect<string, never>
            return recordOffer(frame, options.name, settings?.id ?? "", checked, { isResumed })
          })
      }))
  })
}
