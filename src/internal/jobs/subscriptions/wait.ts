/**
 * Waiting for a subscribed job, or the first of several.
 */
import * as Effect from "effect/Effect"
import * as Option from "effect/Option"
import * as Result from "effect/Result"
import type { BackendError } from "../../../BackendError.ts"
import type * as Tuple from "../../../Tuple.ts"
import { monotonicTimeMillis } from "../../runtime/clock.ts"
import type { UndecodableData } from "../definition/errors.ts"
import type { State } from "../definition/layout.ts"
import { decodeData } from "../definition/model.ts"
import type { JobSnapshot, JobSubscriber } from "./notifier.ts"

/**
 * What a subscriber is told: the job's state with its data, or that it was removed.
 *
 * @since 0.1.0
 * @category models
 */
export type Change<A> = {
  readonly type: Tuple.Element
  readonly id: Tuple.Element
} & ({ readonly state: State; readonly data: A } | { readonly state: "removed"; readonly data: undefined })

/** What a snapshot says in the terms of its type. */
export const toChange = (subscriber: JobSubscriber, snapshot: JobSnapshot): Result.Result<Change<any>, UndecodableData> => {
  const { id, model } = subscriber
  const identity = { type: model.type, id }
  return snapshot.state === "removed" || snapshot.data === undefined
    ? Result.succeed({ ...identity, state: "removed", data: undefined })
    : Result.map(decodeData(model, id, snapshot.data), (data) => ({ ...identity, state: snapshot.state as State, data }))
}

/** Whether a job in a state comes to another one only by somebody's asking for a run: all but its removal. */
const isTerminal = (state: State | "removed"): boolean => state === "finished" || state === "dead"

/**
 * Whether a subscription has news that the caller waits for: any change, or the state that is asked for by name, which may
 * have been there from the start, or an end at which that state cannot be reached any more.
 */
const hasUndeliveredChange = ({ latest, deliveredVersion, stateWaitVersion }: JobSubscriber, state: State | "removed" | undefined): boolean =>
  state === undefined || latest.state === "removed"
    ? latest.version !== deliveredVersion
    : (latest.state === state || (isTerminal(latest.state) && state !== "removed")) && latest.version !== stateWaitVersion

/** Takes the news of a subscription, if there are some. */
const takeChange = Effect.fnUntraced(function*(
  subscriber: JobSubscriber,
  state: State | "removed" | undefined
): Effect.fn.Return<JobSnapshot | undefined, BackendError> {
  // an end that is not asked for may be over: somebody may have asked for another run, and this process not have seen it
  if (hasUndeliveredChange(subscriber, state) && state !== undefined && subscriber.latest.state !== state) yield* subscriber.refresh
  if (!hasUndeliveredChange(subscriber, state)) return undefined
  const { latest } = subscriber
  subscriber.deliveredVersion = latest.version
  // who has followed all changes may still ask for the end
  if (state !== undefined) subscriber.stateWaitVersion = latest.version
  return latest
})

/** Whether nothing will follow. */
const isExhausted = (subscriber: JobSubscriber): boolean => !subscriber.isOpen || subscriber.deliveredVersion === "removed"

export const wait = Effect.fnUntraced(function*(
  subscribers: ReadonlyArray<JobSubscriber>,
  state: State | "removed" | undefined,
  timeoutMillis: number
): Effect.fn.Return<Option.Option<Change<any>>, UndecodableData | BackendError> {
  const deadline = (yield* monotonicTimeMillis) + timeoutMillis
  for (;;) {
    for (const subscriber of subscribers) {
      if (subscriber.failure !== undefined) return yield* subscriber.failure
      const snapshot = subscriber.isOpen ? yield* takeChange(subscriber, state) : undefined
      if (snapshot !== undefined) return Option.some(yield* Effect.fromResult(toChange(subscriber, snapshot)))
    }
    const remaining = deadline - (yield* monotonicTimeMillis)
    if (remaining <= 0 || subscribers.every(isExhausted)) return Option.none()
    const nextChange = Effect.raceAllFirst(
      subscribers.filter((subscriber) => !isExhausted(subscriber)).map((subscriber) => subscriber.awaitChange(subscriber.latest.version))
    )
    yield* remaining === Infinity ? nextChange : Effect.timeoutOption(nextChange, remaining)
  }
})
