/** A backend whose commits can lose their replies, or reach the store late. */
import { Context, Effect, Latch, Layer } from "effect"
import { Backend, BackendError, MemoryBackend, Tenant, Transaction } from "effect-dgen"
import { containing } from "../../support/matchers.ts"

type Service = Backend.Backend["Service"]

/**
 * How a commit is delivered:
 *
 * - `acknowledged`: it is applied and its reply arrives.
 * - `unacknowledged`: it is applied, the delayed commits arrive after it, and its reply is lost.
 * - `late`: it is delayed, and the caller gets no reply.
 * - `slow`: it is delayed, and the caller waits for it.
 * - `refused`: it is not applied, and the caller is told so.
 * - `full`: like `refused`, with an error that is not retried.
 */
export type Delivery = "acknowledged" | "unacknowledged" | "late" | "slow" | "refused" | "full"

export interface LateBackend {
  readonly backend: Service
  /** Decides how each later commit with writes is delivered. */
  delivery: (request: Backend.CommitRequest) => Delivery
  /** Whether new transaction attempts are refused. */
  isDown: boolean
  /** Delivers the delayed commits. */
  readonly arrive: Effect.Effect<void>
}

const unknown = () =>
  new BackendError.BackendError({ reason: new BackendError.CommitUnknown({ message: "the reply was lost" }) })

const refusal = () =>
  new BackendError.BackendError({ reason: new BackendError.Unavailable({ message: "the connection was refused" }) })

const diskFull = () =>
  new BackendError.BackendError({ reason: new BackendError.DiskFull({ message: "the disk is full" }) })

export const makeLateBackend = Effect.gen(function*() {
  const memory = Context.get(yield* Layer.build(Layer.fresh(MemoryBackend.layer)), Backend.Backend)
  const waiting: Array<Effect.Effect<void>> = []
  const begin = Effect.map(memory.begin, (driver): Backend.DriverTransaction => {
    let isLate = false
    return {
      readVersion: driver.readVersion,
      get: (key) => driver.get(key),
      getRange: (from, to, options) => driver.getRange(from, to, options),
      commit: (request, accepted) => {
        const delivery = request.mutations.length === 0 ? "acknowledged" : late.delivery(request)
        if (delivery === "acknowledged") return driver.commit(request, accepted)
        if (delivery === "refused") return Effect.fail(refusal())
        if (delivery === "full") return Effect.fail(diskFull())
        if (delivery === "unacknowledged") {
          // A driver discards the watches of a commit that it reports as failed.
          return driver.commit(request, () => {}).pipe(
            Effect.andThen(Effect.sync(() => request.watches.forEach((watch) => watch.onCancel?.()))),
            Effect.andThen(late.arrive),
            Effect.andThen(Effect.fail(unknown()))
          )
        }
        if (delivery === "slow") {
          const [released, ended] = [Latch.makeUnsafe(), Latch.makeUnsafe()]
          waiting.push(Effect.andThen(released.open, ended.await))
          return Effect.ensuring(Effect.andThen(released.await, () => driver.commit(request, accepted)), ended.open)
        }
        isLate = true
        waiting.push(Effect.ensuring(
          Effect.ignore(driver.commit(request, () => {})),
          Effect.sync(() => driver.close())
        ))
        // Fixes the read version now, so that the commit conflicts with writes made after it was sent.
        return Effect.andThen(driver.readVersion, Effect.fail(unknown()))
      },
      close: () => {
        if (!isLate) driver.close()
      }
    }
  })
  const late: LateBackend = {
    backend: {
      ...memory,
      commitCanBeUnknown: true,
      begin: Effect.suspend(() => late.isDown ? Effect.fail(refusal()) : begin)
    },
    isDown: false,
    delivery: () => "acknowledged",
    arrive: Effect.suspend(() => Effect.all(waiting.splice(0), { discard: true }))
  }
  return late
})

/** Delivers the first commits as listed, and acknowledges all later ones. */
export const inOrder = (deliveries: Array<Delivery>) => (): Delivery => deliveries.shift() ?? "acknowledged"

export const onTenant = (backend: Service, path: string) =>
  Effect.provide(Layer.fresh(Tenant.layer([path])).pipe(Layer.provide(Layer.succeed(Backend.Backend, backend))))

/** Delivers the first commits of a key that contains `word` as listed. The test fails if there is none. */
export const deliverAt = (late: LateBackend, word: string, ...deliveries: Array<Delivery>) => {
  const hasWord = containing(word)
  late.delivery = ({ mutations }) =>
    mutations.some((each) => "key" in each && hasWord(each.key))
      ? deliveries.shift() ?? "acknowledged"
      : "acknowledged"
  return deliveries
}

export const pay = Tenant.transact(Transaction.set(["paid"], Uint8Array.of(1)))
export const check = Tenant.transact(Transaction.get(["paid"]))
