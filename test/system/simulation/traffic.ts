/** Callers for simulations of overload, and the counts of what they get. */
import { Cause, Clock, Effect, Exit, Fiber } from "effect"

/** The number of requests by outcome, which is `answered` or the tag of an error. */
export type Counts = Readonly<Partial<Record<string, number>>>

export const outcomeOf = (exit: Exit.Exit<unknown, unknown>): string =>
  Exit.isSuccess(exit) ? "answered" : (Cause.squash(exit.cause) as { _tag?: string })._tag ?? Cause.pretty(exit.cause)

const count = (exits: ReadonlyArray<Exit.Exit<unknown, unknown>>): Counts =>
  Object.fromEntries([...Map.groupBy(exits, outcomeOf)].map(([outcome, { length }]) => [outcome, length]))

export type Request<R = never> = (index: number) => Effect.Effect<unknown, unknown, R>

/** Starts requests at a fixed rate, however slow they are. Returns an effect that waits for their outcomes. */
export const offer = Effect.fnUntraced(function*<R>(perSecond: number, seconds: number, request: Request<R>) {
  const fibers = []
  for (let index = 0; index < perSecond * seconds; index++) {
    fibers.push(yield* Effect.forkDetach(request(index), { startImmediately: true }))
    yield* Effect.sleep(1_000 / perSecond)
  }
  return Effect.map(Fiber.awaitAll(fibers), count)
})

/** Starts requests at the same time, and waits for their outcomes. */
export const burst = <R>(size: number, request: Request<R>) =>
  Effect.map(
    Effect.forEach(Array(size).keys(), (index) => Effect.exit(request(index)), { concurrency: "unbounded" }),
    count
  )

/** Returns the answers per second that 128 callers get, each of whom waits for an answer before the next request. */
export const measureCapacity = Effect.fnUntraced(function*<R>(request: Request<R>) {
  const send = (size: number) => Effect.forEach(Array(size).keys(), request, { concurrency: 128, discard: true })
  yield* send(384)
  const startMillis = yield* Clock.currentTimeMillis
  yield* send(640)
  return 640_000 / ((yield* Clock.currentTimeMillis) - startMillis)
})
