/**
 * The public subscription operations: subscribing within a scope, waiting for a change and streaming changes. The
 * updates come from `subscriber.ts`.
 */
import type * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Option from "effect/Option"
import * as Scope from "effect/Scope"
import * as Stream from "effect/Stream"
import type { BackendError } from "../../../BackendError.ts"
import type { Tenant } from "../../../Tenant.ts"
import type * as Tuple from "../../../Tuple.ts"
import * as Options from "../../encoding/options.ts"
import { type InvalidId, InvalidOption, type JobNotFound, type UndecodableData } from "../definition/errors.ts"
import { type State, STATES } from "../definition/layout.ts"
import { checkId, type JobTypeModel, parseOptions, WAIT_RULES } from "../definition/model.ts"
import { startMaintenance } from "../maintenance/rescuer.ts"
import { acquireTypeRuntime } from "../maintenance/typeRuntime.ts"
import { JobSubscriber } from "./subscriber.ts"
import * as Wait from "./wait.ts"

const TypeId = "~effect-dgen/Jobs/Subscription"

interface SubscriptionInternals {
  readonly subscriber: JobSubscriber
  readonly end: Effect.Effect<void>
}

/**
 * A subscription to a job's changes, created by `subscribe`. It ends when its scope closes or `unsubscribe` is called.
 *
 * @since 0.1.0
 * @category models
 */
export interface Subscription<out A> {
  readonly [TypeId]: unknown
  readonly type: Tuple.Element
  readonly id: Tuple.Element
  /** The job's state when the subscription began. */
  readonly state: State
  /** The job's data when the subscription began. */
  readonly data: A
}

/** Returns the internals of a subscription, or `undefined` if the value is not a `Subscription`. */
const getInternals = (value: unknown): SubscriptionInternals | undefined => {
  const internals = typeof value === "object" && value !== null
    ? (value as Partial<Subscription<unknown>>)[TypeId] as SubscriptionInternals | undefined
    : undefined
  return internals?.subscriber instanceof JobSubscriber ? internals : undefined
}

/** Returns the error for a value that is not a `Subscription`. The job type is unknown in that case. */
const invalidSubscription = (option: string): InvalidOption =>
  new InvalidOption({ type: undefined, option, problem: "must be a Subscription returned by `subscribe`" })

type SubscribeError = JobNotFound | UndecodableData | InvalidId | BackendError

/**
 * Subscribes in a child scope, so that either `unsubscribe` or closing the caller's scope releases the type's runtime.
 */
export const subscribe = (
  model: JobTypeModel,
  id: Tuple.Element
): Effect.Effect<Subscription<any>, SubscribeError, Tenant | Scope.Scope> =>
  Effect.flatMap(
    Effect.flatMap(Effect.scope, Scope.fork),
    (scope) =>
      Effect.onError(Scope.provide(openSubscription(model, id, Scope.close(scope, Exit.void)), scope), () =>
        Scope.close(scope, Exit.void))
  )

const openSubscription = Effect.fnUntraced(function*(
  model: JobTypeModel,
  id: Tuple.Element,
  end: Effect.Effect<void>
): Effect.fn.Return<Subscription<any>, SubscribeError, Tenant | Scope.Scope> {
  yield* checkId(model, id)
  const runtime = yield* acquireTypeRuntime(model)
  yield* startMaintenance(runtime)
  const subscriber = yield* JobSubscriber.make(runtime.tenant, model, id)
  const { data, state } = yield* Effect.fromResult(Wait.toChange(subscriber, subscriber.latest))
  return { [TypeId]: { subscriber, end }, type: model.type, id, state: state as State, data }
})

export const changes = (
  model: JobTypeModel,
  id: Tuple.Element
): Stream.Stream<Wait.Change<any>, SubscribeError, Tenant> =>
  Stream.unwrap(Effect.map(subscribe(model, id), (subscription) => {
    const { data, id, state, type } = subscription
    const first: Wait.Change<any> = { type, id, state, data }
    return Stream.concat(
      Stream.succeed(first),
      Stream.unfold(false, (isDone) =>
        isDone
          ? Effect.undefined
          : Effect.map(
            Wait.wait([getInternals(subscription)!.subscriber], undefined, Infinity),
            (change) => Option.isNone(change) ? undefined : [change.value, change.value.state === "removed"] as const
          ))
    )
  }))

export const awaitEnd = (
  model: JobTypeModel,
  id: Tuple.Element
): Effect.Effect<Wait.FinalChange<any>, SubscribeError, Tenant> =>
  Effect.scoped(Effect.flatMap(subscribe(model, id), (subscription) =>
    // Without a timeout, a wait for "finished" on an open subscription returns only when the job has ended or is removed.
    Effect.map(
      Wait.wait([getInternals(subscription)!.subscriber], "finished", Infinity),
      (change) => Option.getOrThrow(change) as Wait.FinalChange<any>
    )))

interface WaitOptions {
  readonly state?: State | "removed" | undefined
  readonly timeout?: Duration.Input | undefined
}

const RULES = { state: Options.optional(Options.oneOf(...STATES, "removed")), ...WAIT_RULES }

type WaitError = UndecodableData | InvalidOption | BackendError

export const wait = (
  subscriptions: Subscription<any> | ReadonlyArray<Subscription<any>>,
  options: WaitOptions
): Effect.Effect<Option.Option<Wait.Change<any>>, WaitError> =>
  Effect.suspend(() => {
    const values: ReadonlyArray<unknown> = Array.isArray(subscriptions) ? subscriptions : [subscriptions]
    const subscribers: Array<JobSubscriber> = []
    for (const value of values) {
      const internals = getInternals(value)
      if (internals === undefined) return Effect.fail(invalidSubscription("subscriptions"))
      subscribers.push(internals.subscriber)
    }
    const [first] = subscribers
    return first === undefined ? Effect.succeedNone : Effect.flatMap(
      parseOptions(first.model, RULES, options),
      ({ state, timeoutMillis }) => Wait.wait(subscribers, state, timeoutMillis)
    )
  })

export const end = (subscription: Subscription<any>): Effect.Effect<void> =>
  Effect.suspend(() => getInternals(subscription)?.end ?? Effect.die(invalidSubscription("subscription")))
