/**
 * Lets an application follow a job that any process may be running: `subscribe` and `wait`, the stream `changes`, and
 * `awaitEnd`. The updates come from `subscriber.ts`.
 */
import type * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Option from "effect/Option"
import * as Scope from "effect/Scope"
import * as Stream from "effect/Stream"
import type { BackendError } from "../../../BackendError.ts"
import type * as Tuple from "../../../Tuple.ts"
import * as Options from "../../base/options/options.ts"
import { InvalidOption, type UndecodableData } from "../definition/errors.ts"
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

/**
 * Subscribes in a child scope, so that either `unsubscribe` or closing the caller's scope releases the type's runtime.
 */
export const subscribe = Effect.fnUntraced(function*(model: JobTypeModel, id: Tuple.Element) {
  const scope = yield* Scope.fork(yield* Effect.scope)
  const end = Scope.close(scope, Exit.void)
  const { first, subscriber } = yield* Effect.onError(Scope.provide(open(model, id), scope), () => end)
  return { [TypeId]: { subscriber, end }, ...first } as Subscription<any>
})

/** Returns a subscriber, and the state and the data that it has found first. */
const open = Effect.fnUntraced(function*(model: JobTypeModel, id: Tuple.Element) {
  yield* checkId(model, id)
  const runtime = yield* acquireTypeRuntime(model)
  yield* startMaintenance(runtime)
  const subscriber = yield* JobSubscriber.make(runtime, model, id)
  return { subscriber, first: yield* Effect.fromResult(Wait.toChange(subscriber, subscriber.latest)) }
})

export const changes = (model: JobTypeModel, id: Tuple.Element) =>
  Stream.unwrap(Effect.map(open(model, id), ({ first, subscriber }) => {
    const next = Effect.map(
      Wait.wait([subscriber], undefined, Infinity),
      (change) => Option.isNone(change) ? undefined : [change.value, change.value.state === "removed"] as const
    )
    return Stream.concat(Stream.succeed(first), Stream.unfold(false, (isDone) => isDone ? Effect.undefined : next))
  }))

export const awaitEnd = Effect.fnUntraced(function*(model: JobTypeModel, id: Tuple.Element) {
  const { subscriber } = yield* open(model, id)
  // Without a timeout, a wait for "finished" on an open subscription returns only when the job has ended or is removed.
  return Option.getOrThrow(yield* Wait.wait([subscriber], "finished", Infinity)) as Wait.FinalChange<any>
}, Effect.scoped)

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
