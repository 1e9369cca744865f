/** Checks of the contract that every driver follows when its store loses commits (`Timeline` in `Backend.ts`). */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import type { Backend, BackendError } from "effect-dgen"
import { bytes, commit, get, put, withDriver, write } from "./driver.ts"
import { until, untilTrue } from "./until.ts"

type Service = Backend.Backend["Service"]

/** Repeats a driver transaction until it succeeds, as `transact` does. */
export const retrying = <A>(effect: Effect.Effect<A, BackendError.BackendError>): Effect.Effect<A> =>
  Effect.flatMap(
    until(Effect.result(effect), ({ _tag }) => _tag === "Success"),
    (result) => Effect.orDie(Effect.fromResult(result))
  )

export const read = (backend: Service, key: string) => withDriver(backend, (driver) => get(driver, key))

/** Waits until `effect` fails with an error that is not retryable, and returns its reason. */
export const finalFailure = <A>(effect: Effect.Effect<A, BackendError.BackendError>) =>
  Effect.map(
    until(
      Effect.match(effect, { onSuccess: () => undefined, onFailure: ({ reason }) => reason }),
      (reason) => reason?.isRetryable === false
    ),
    (reason) => reason!
  )

/** Arms a watch on a key, and returns a function that tells whether it has fired. */
export const armWatch = Effect.fnUntraced(function*(backend: Service, key: string) {
  let hasFired = false
  const watch = { key: bytes(key), fire: () => void (hasFired = true), fail: () => {}, onCancel: undefined }
  yield* withDriver(backend, (driver) => Effect.andThen(get(driver, key), commit(driver, [], { watches: [watch] })))
  return () => hasFired
})

/**
 * Checks that a running backend continues correctly after a restore. `backUp` takes a backup and returns the effect that
 * restores it. The first commit afterwards is made by the backend that `writer` returns.
 */
export const assertContinuesAfterRestore = Effect.fnUntraced(function*<E, R>(
  backend: Service,
  backUp: Effect.Effect<Effect.Effect<unknown, E, R>, E, R>,
  writer: Effect.Effect<Service, E, R> = Effect.succeed(backend)
) {
  yield* retrying(write(backend, put("key", "backed up")))
  const restore = yield* backUp
  yield* retrying(write(backend, put("key", "lost")))
  yield* write(backend, put("key", "lost too"))
  const lastLost = yield* write(backend, put("key", "lost last"))
  assert.strictEqual(yield* retrying(read(backend, "key")), "lost last")
  const hasFired = yield* armWatch(backend, "never written")
  const earlier = yield* Effect.acquireRelease(backend.begin, (driver) => Effect.sync(() => driver.close()))
  const { epoch } = backend.timeline

  yield* restore
  const first = yield* retrying(write(yield* writer, put("other", "")))
  assert.isAbove(Buffer.compare(first, lastLost), 0, "a versionstamp was used again")
  assert.strictEqual(yield* retrying(read(backend, "key")), "backed up")
  assert.isAbove(backend.timeline.epoch, epoch)
  yield* untilTrue(hasFired)
  assert.isTrue((yield* Effect.flip(commit(earlier, [put("key", "from the earlier epoch")]))).isRetryable)

  const seesLaterCommit = yield* retrying(armWatch(backend, "key"))
  assert.isFalse(seesLaterCommit())
  yield* retrying(write(backend, put("key", "later")))
  yield* untilTrue(seesLaterCommit)
})
