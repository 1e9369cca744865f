/** A small application with every kind of background work, for the tests of the test helpers. */
import { Clock, Effect, Layer, Schedule, Schema } from "effect"
import { DgenServer, Jobs, Tenant } from "effect-dgen"
import { TestClock } from "effect/testing"
import { startConsumer } from "../../server/startConsumer.ts"

const definition = {
  state: Schema.Array(Schema.Number),
  messages: {
    /** Appends the current time to the state. */
    Tick: DgenServer.cast(),
    /** Sets a timer of one minute from a handler. */
    Arm: DgenServer.cast(),
    /** Sends itself on until its count is zero, and then requests `Deliver`. */
    Relay: DgenServer.cast({ payload: Schema.Int }),
    Ticks: DgenServer.call({ success: Schema.Array(Schema.Number) }),
    /** Requests an action that sleeps for the given milliseconds. */
    Nap: DgenServer.cast({ payload: Schema.Number }),
    /** Its locked handler never ends. */
    Hold: DgenServer.cast({ locks: true })
  },
  actions: {
    Sleep: Schema.Number,
    Deliver: DgenServer.durable({ payload: Schema.Int, retry: Schedule.spaced("10 seconds") })
  }
}

export class Hosted extends DgenServer.Service<Hosted>()("Hosted", { ...definition, hosted: true }) {}
export class Started extends DgenServer.Service<Started>()("Started", definition) {}

export const Reports = Jobs.make("reports", { data: Schema.Number })

const behaviourOf = (Server: typeof Hosted) =>
  Server.behaviour({
    init: Effect.succeed([]),
    handlers: {
      Tick: (_, ticks) => Effect.map(Clock.currentTimeMillis, (now) => DgenServer.noReply([...ticks, now])),
      Arm: (_, ticks) => Effect.as(Server.castLaterSelfTx("Tick", { delay: "1 minute" }), DgenServer.noReply(ticks)),
      Relay: (count, ticks) =>
        count === 0
          ? DgenServer.noReply(ticks, [Server.action("Deliver", 0)])
          : Effect.as(Server.castSelfTx("Relay", count - 1), DgenServer.noReply(ticks)),
      Ticks: (_, ticks) => DgenServer.reply(ticks, ticks),
      Nap: (millis, ticks) => DgenServer.noReply(ticks, [Server.action("Sleep", millis)]),
      Hold: (_, ticks) => DgenServer.lock(ticks)
    }
  })

const OPTIONS = { lockTimeout: "30 seconds", deadLetterThreshold: 1, shutdownGrace: 0 } as const

/** The layers of the application, and the times at which their side effects ran. */
export const makeApplication = ({ failingAttempts = 0 } = {}) => {
  const times = { slept: [] as Array<number>, delivered: [] as Array<number>, reported: [] as Array<number> }
  const record = (list: Array<number>) => Effect.map(Clock.currentTimeMillis, (now) => void list.push(now))
  const sideEffects = (Server: typeof Hosted) =>
    Layer.mergeAll(
      Server.layerActions({
        Sleep: (millis) => Effect.andThen(Effect.sleep(millis), record(times.slept)),
        Deliver: (_, { attempt }) =>
          Effect.andThen(record(times.delivered), attempt > failingAttempts ? Effect.void : Effect.fail("refused"))
      }),
      Server.layerLocked({ Hold: () => Effect.never })
    )
  // The two definitions differ only in `hosted`.
  const AsHosted = Started as unknown as typeof Hosted
  return {
    times,
    host: Hosted.layerHost(behaviourOf(Hosted), OPTIONS).pipe(Layer.provide(sideEffects(Hosted))),
    started: Layer.effectDiscard(
      Effect.asVoid(startConsumer(AsHosted, behaviourOf(AsHosted), { ...OPTIONS, tuid: ["a"] }))
    ).pipe(Layer.provide(sideEffects(AsHosted))),
    worker: Reports.layerWorker(
      ({ data }) => Effect.andThen(Effect.sleep(data), record(times.reported)),
      { shutdownGrace: 0 }
    )
  }
}

/** Runs a layer like another process. */
export const inOwnTenantLayer = <A, E, R>(layer: Layer.Layer<A, E, R>) =>
  Layer.fresh(Layer.provide(layer, Tenant.layer(["test"])))

/** Counts the sleeps on the clock. The CPU time of `TestClock.adjust` is proportional to their number. */
export const countSleeps = TestClock.testClockWith((clock) => {
  const { sleep } = clock
  let count = 0
  Object.assign(clock, { sleep: (...args: Parameters<typeof sleep>) => (count++, sleep(...args)) })
  return Effect.succeed(() => count)
})
