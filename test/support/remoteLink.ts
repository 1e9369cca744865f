/** Puts a simulated network between a tenant layer and its backend. */
import { Clock, Effect, Layer } from "effect"
import { Backend, BackendError, Tenant } from "effect-dgen"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"

const bytesOf = (result: Uint8Array | undefined | ReadonlyArray<Backend.KeyValue>): number =>
  result instanceof Uint8Array ? result.length : result?.reduce((sum, row) => sum + row.value.length, 0) ?? 0

const TOO_OLD = new BackendError.BackendError({
  reason: new BackendError.TransactionTooOld({ message: "the link is too slow" })
})

/**
 * Builds another layer for the test's tenant, to which the store is remote. `roundTrips` lists the sequential reads of
 * each attempt that wrote, and `repeated` the reads that an attempt sent twice. An attempt runs out of time when it has
 * received more than `link.bytesPerAttempt`, and `link.millis` then pass.
 */
export const remoteTenant = Effect.gen(function*() {
  const [{ path }, backend] = [yield* CurrentTenant, yield* Backend.Backend]
  const link = {
    roundTrips: [] as Array<number>,
    repeated: [] as Array<string>,
    receivedBytes: 0,
    bytesPerAttempt: Infinity,
    millis: 0
  }
  const sleep = yield* Effect.clockWith((clock) =>
    Effect.succeed(Effect.provideService(Effect.suspend(() => Effect.sleep(link.millis)), Clock.Clock, clock))
  )
  const begin = Effect.map(backend.begin, (driver): Backend.DriverTransaction => {
    let [roundTrips, pending, bytes] = [0, 0, 0]
    const sent = new Set<string>()
    const read = <A extends Parameters<typeof bytesOf>[0]>(
      id: string,
      request: () => Effect.Effect<A, BackendError.BackendError>
    ) =>
      Effect.suspend(() => {
        if (sent.size === sent.add(id).size) link.repeated.push(id)
        if (pending++ === 0) roundTrips++
        return Effect.andThen(Effect.yieldNow, request).pipe(
          Effect.tap((result) => Effect.sync(() => link.receivedBytes += bytesOf(result))),
          Effect.tap((result) =>
            (bytes += bytesOf(result)) > link.bytesPerAttempt
              ? Effect.andThen(sleep, Effect.fail(TOO_OLD))
              : Effect.void
          ),
          Effect.ensuring(Effect.sync(() => pending--))
        )
      })
    return {
      readVersion: driver.readVersion,
      get: (key) => read(`${key}`, () => driver.get(key)),
      getRange: (begin, end, options) =>
        read(`${begin} to ${end} ${options.reverse}`, () => driver.getRange(begin, end, options)),
      commit: (request, onPreCommitted) => {
        if (request.mutations.length > 0) link.roundTrips.push(roundTrips)
        return driver.commit(request, onPreCommitted)
      },
      close: () => driver.close()
    }
  })
  const layer = Layer.succeed(Backend.Backend, Backend.Backend.of({ ...backend, isRemote: true, begin }))
  return { link, context: yield* Layer.build(Layer.provide(Layer.fresh(Tenant.layer(path)), layer)) }
})
