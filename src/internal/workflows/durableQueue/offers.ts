/**
 * Makes it safe for a workflow's function to offer an element to a persisted queue. The function runs from its start in
 * every replay, and would add the element each time. This file wraps the queues, so that an offer's result is stored in
 * the execution's history, like that of an activity, and a replay returns that result instead.
 *
 * There is one exception. An execution would wait forever for a `DurableQueue` element whose job an operator has
 * removed. After an operator resumes or retries the execution, an element that has no result is therefore offered
 * again.
 */
import * as Cause from "effect/Cause"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type * as Exit from "effect/Exit"
import { PersistedQueueError, PersistedQueueFactory } from "effect/persistence/PersistedQueue"
import * as Schema from "effect/Schema"
import * as SchemaIssue from "effect/SchemaIssue"
import { retryUntilSuccess } from "../../base/background/backgroundLoop.ts"
import { DURABLE_QUEUE_PREFIX } from "../../base/platform/effectInternals.ts"
import { logWarning } from "../../base/telemetry/logging.ts"
import { decodeStored } from "../activities/activities.ts"
import { type Frame, noteStart, withFrame } from "../run/runState.ts"
import * as Exits from "../storage/exits.ts"
import { formatAddress } from "../storage/layout.ts"
import { describeCodecFailure, encodeValue } from "../storage/values.ts"

const OFFER_SCHEMAS = { successSchema: Schema.String, errorSchema: PersistedQueueError }

/**
 * Runs an offer once, and stores its result in the history. `frame` has the run of the workflow's function that makes
 * the offer. `id` is empty unless the application has chosen it, and `isResumed` says that an operator has resumed the
 * execution.
 */
export const recordOffer = (
  frame: Frame,
  queue: string,
  id: string,
  offer: Effect.Effect<string, PersistedQueueError>,
  { isResumed } = { isResumed: false }
) => {
  const { address, tasks, history, loop, owner, services, watchers } = frame.run
  const subject = { address, name: `the offer to "${queue}"` }
  const path = ["value", `offer/${queue}/${id}#${loop.nextOrdinal(`offer/${queue}/${id}`)}`] as const
  const exit = Effect.flatMap(Effect.exit(offer), (exit) => Exits.encodeExit(subject, OFFER_SCHEMAS, exit))
  const recorded = history.get(path)
  // The exception in this file's header. The element's result is stored as a deferred.
  const mayBeRemoved = queue.startsWith(DURABLE_QUEUE_PREFIX) && recorded && (isResumed || recorded.isRetried)
  const mustOfferAgain = mayBeRemoved && !owner.isReadOnly && history.get(["deferred", `${queue}/${id}`]) === undefined
  // A repeated offer is retried here, because the function sees only the recorded exit, and so would not retry a
  // failure. A retry would not cure a defect, which is only logged.
  const name = `${formatAddress(address)}: ${subject.name}`
  const warning = `${name} cannot be repeated. If the element's job was removed, the execution keeps waiting. ` +
    "Fix the cause, and run `workflows resume`"
  const offerAgain = Effect.catchDefect(offer, (defect) => logWarning(warning, Cause.die(defect)))
  const begin = Effect.withFiber((fiber) => Effect.succeed(watchers.onStepBegin({ fiber, task: frame.task })))
  return Effect.andThen(begin, tasks.perform(frame.task, path, Exits.orDefectExit(exit))).pipe(
    Effect.tap(
      mustOfferAgain ? services.outside(retryUntilSuccess({ component: "jobs", name }, offerAgain)) : Effect.void
    ),
    Effect.flatMap((stored) => decodeStored(subject, OFFER_SCHEMAS, stored)),
    Effect.flatMap((exit) => exit as Exit.Exit<string, PersistedQueueError>)
  )
}

/** Returns the context with a `PersistedQueueFactory` whose queues record the offers of a workflow's function. */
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
          withFrame((frame, fiber) => {
            // Outside a workflow, there is nothing to record.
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
            // An operator's retry must know which activity, if any, has offered the element.
            if (options.name.startsWith(DURABLE_QUEUE_PREFIX)) noteStart(frame, `offer/${options.name}/${settings?.id}`)
            if (frame.task !== undefined) frame.run.watchers.onStepBegin({ fiber, task: frame.task })
            // Inside an activity, the activity's own recorded result keeps a replay from repeating the offer.
            if (frame.task !== undefined) return offer
            const checked = Effect.catchTag(offer, "SchemaError", Effect.die) as Effect.Effect<string, never>
            return recordOffer(frame, options.name, settings?.id ?? "", checked, { isResumed })
          })
      }))
  })
}
