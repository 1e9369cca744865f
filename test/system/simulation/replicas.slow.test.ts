/**
 * Tests that one timer or job does not make work for every process, and that the others still take it over (rule G6). The
 * cost is the number of transaction attempts that read a range or write. Renewing a watch takes no query on PostgreSQL.
 */
import { assert, describe, it } from "@effect/vitest"
import { Clock, Effect, Layer, Logger, Queue, Schema } from "effect"
import { Backend, DgenServer, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { run, type World } from "../../../src/testing/Simulation.ts"
import { seed } from "../../support/seed.ts"

const COUNT = 30
const DELAY_MILLIS = 1_500

class Cell extends DgenServer.Service<Cell>()("Cell", {
  hosted: true,
  state: Schema.Int,
  messages: { Note: DgenServer.cast({ payload: Schema.Finite }), Act: DgenServer.cast({ payload: Schema.Finite }) },
  actions: { Report: Schema.Finite, Send: DgenServer.durable({ payload: Schema.Finite }) }
}) {}

const cell = Cell.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Note: (due, count) => DgenServer.noReply(count + 1, [Cell.action("Report", due)]),
    Act: (due, count) => DgenServer.noReply(count + 1, [Cell.action("Send", due)])
  }
})

const Mail = Jobs.make("mail", { data: Schema.Finite })
const Flow = Workflow.make("Flow", {
  payload: { due: Schema.Finite, millis: Schema.Int },
  idempotencyKey: ({ due }) => `${due}`
})

/** Records that work which was due at some time has started. */
type Report = (due: number) => Effect.Effect<void>

interface Kind {
  readonly layer: (report: Report) => Layer.Layer<never, unknown, Tenant.Tenant>
  readonly send: (id: number, now: number) => Effect.Effect<unknown, unknown, Tenant.Tenant>
}

const host: Kind["layer"] = (report) =>
  Layer.provide(
    Cell.layerHost(cell, { heartbeatTimeout: "1 hour" }),
    Cell.layerActions({ Report: report, Send: report })
  )

const worker: Kind["layer"] = (report) => Mail.layerWorker(({ data }) => report(data), { concurrency: 1 })

const engine: Kind["layer"] = (report) =>
  Flow.toLayer(({ due, millis }) => Effect.andThen(millis > 0 ? Effect.sleep(millis) : Effect.void, report(due))).pipe(
    Layer.provide(DgenWorkflow.layer())
  )

const start = (millis: number): Kind["send"] => (_, now) =>
  Tenant.transact(DgenWorkflow.startTx(Flow, { due: now + millis, millis }))

const KINDS = {
  "timer": {
    layer: host,
    send: (id, now) =>
      Tenant.transact(Cell.castLaterTx("Note", now + DELAY_MILLIS, { tuid: [id], delay: DELAY_MILLIS }))
  },
  "cast": { layer: host, send: (id, now) => Tenant.transact(Cell.castTx("Note", now, { tuid: [id] })) },
  "durable action": { layer: host, send: (id, now) => Tenant.transact(Cell.castTx("Act", now, { tuid: [id] })) },
  "job": { layer: worker, send: (id, now) => Tenant.transact(Mail.add(id, now)) },
  "delayed job": {
    layer: worker,
    send: (id, now) => Tenant.transact(Mail.add(id, now + DELAY_MILLIS, { scheduledAt: now + DELAY_MILLIS }))
  },
  "workflow start": { layer: engine, send: start(0) },
  "workflow sleep": { layer: engine, send: start(DELAY_MILLIS) }
} satisfies Record<string, Kind>

const tenant = Tenant.layer(["replicas"])

/** Starts processes that run a layer. `starts` receives the process and the lateness of each piece of work. */
const startReplicas = Effect.fnUntraced(function*(world: World, count: number, layer: Kind["layer"]) {
  const starts = yield* Queue.unbounded<{ readonly index: number; readonly lateMillis: number }>()
  const clock = yield* Clock.Clock
  const state = { attempts: 0, runMillis: 0 }
  const counted = Effect.map(Backend.Backend, (backend) => {
    const begin = Effect.map(backend.begin, (driver): Backend.DriverTransaction => {
      let isCounted = false
      const count = (isWork: boolean) => {
        if (isWork && !isCounted) state.attempts++
        isCounted ||= isWork
      }
      return {
        readVersion: driver.readVersion,
        get: (key) => driver.get(key),
        getRange: (begin, end, options) => (count(true), driver.getRange(begin, end, options)),
        commit: (request, accepted) => (count(request.mutations.length > 0), driver.commit(request, accepted)),
        close: () => driver.close()
      }
    })
    return Backend.Backend.of({ ...backend, begin })
  })
  const processes = yield* Effect.forEach(Array(count).keys(), (index) => {
    const report: Report = (due) =>
      Effect.suspend(() => {
        Queue.offerUnsafe(starts, { index, lateMillis: clock.currentTimeMillisUnsafe() - due })
        return state.runMillis === 0 ? Effect.void : Effect.sleep(state.runMillis)
      })
    const program = Effect.provide(Effect.never, Layer.provide(layer(report), tenant))
    return world.spawn(`replica ${index}`, Effect.provideServiceEffect(program, Backend.Backend, counted))
  })
  yield* Effect.sleep("5 seconds")
  return { processes, starts, state }
})

const simulate = <A, E>(scenario: (world: World) => Effect.Effect<A, E, Tenant.Tenant>) =>
  run({ seed: seed, faults: { latencyMillis: 2 } }, (world) => Effect.provide(scenario(world), tenant)).pipe(
    Effect.map(({ value }) => value),
    Effect.provide(Logger.layer([]))
  )

const sendMany = ({ send }: Kind, first: number, count = COUNT) =>
  Effect.forEach(
    Array(count).keys(),
    (index) =>
      Effect.andThen(Effect.flatMap(Clock.currentTimeMillis, (now) => send(first + index, now)), Effect.sleep(53))
  )

const measure = (kind: Kind, replicas: number) =>
  simulate(Effect.fnUntraced(function*(world) {
    const { starts, state } = yield* startReplicas(world, replicas, kind.layer)
    yield* Effect.andThen(sendMany(kind, COUNT, 5), Queue.takeN(starts, 5))
    const before = state.attempts
    yield* sendMany(kind, 0)
    const lateness = (yield* Queue.takeN(starts, COUNT)).map(({ lateMillis }) => lateMillis)
    // The sender's transaction counts too.
    return { attempts: 1 + (state.attempts - before) / COUNT, lateMillis: Math.max(...lateness) }
  }))

describe(`replicas (seed ${seed})`, () => {
  for (const [name, kind] of Object.entries(KINDS)) {
    it.live(`a ${name} costs six processes at most half as much again as two, and starts at once`, () =>
      Effect.gen(function*() {
        const [two, six] = [yield* measure(kind, 2), yield* measure(kind, 6)]
        assert.isAtMost(six.attempts, 1.5 * two.attempts)
        assert.isBelow(six.lateMillis, 40)
      }))
  }

  for (const fault of ["busy", "stalled", "dead"] as const) {
    it.live(`another worker starts a job within 450 ms if the worker that claimed the last one is ${fault}`, () =>
      simulate(Effect.fnUntraced(function*(world) {
        const { processes, starts, state } = yield* startReplicas(world, 3, worker)
        yield* Effect.andThen(sendMany(KINDS.job, 0), Queue.takeN(starts, COUNT))
        if (fault === "busy") state.runMillis = 60_000
        yield* sendMany(KINDS.job, COUNT, 1)
        const last = yield* Queue.take(starts)
        if (fault !== "busy") {
          yield* fault === "dead"
            ? processes[last.index]!.kill
            : processes[last.index]!.freeze(60_000)
        }
        yield* sendMany(KINDS.job, COUNT + 1, 1)
        const next = yield* Queue.take(starts)
        assert.notStrictEqual(next.index, last.index)
        assert.isBelow(next.lateMillis, 450)
      })))
  }

  it.live("a worker that is alone is not delayed by jobs that are not due", () =>
    simulate(Effect.fnUntraced(function*(world) {
      const { starts } = yield* startReplicas(world, 1, worker)
      yield* sendMany({ layer: worker, send: (id) => Tenant.transact(Mail.add(id, 0, { scheduledAt: 4e12 })) }, 1)
      yield* sendMany(KINDS.job, 0, 1)
      assert.isBelow((yield* Queue.take(starts)).lateMillis, 20)
    })))

  it.live("one process adds the jobs of a schedule without conflicts, and another continues when it dies", () =>
    simulate(Effect.fnUntraced(function*(world) {
      const adders: Array<number> = []
      let count = 0
      const schedule = () => {
        const index = count++
        return Mail.layerCron("tick", { cron: "* * * * * *", data: (due) => (adders.push(index), due) })
      }
      const { processes, starts } = yield* startReplicas(world, 6, (report) => Layer.merge(worker(report), schedule()))
      yield* Effect.andThen(Queue.clear(starts), Queue.take(starts))
      adders.length = 0
      yield* Queue.takeN(starts, 10)
      assert.deepStrictEqual(adders, Array(10).fill(adders[0]))
      yield* Effect.delay(processes[adders[0]!]!.kill, 500)
      for (const { lateMillis } of yield* Queue.takeN(starts, 3)) assert.isBelow(lateMillis, 600)
    })))

  it.live("a host fires the timers of a stalled host's servers when they are a second late, and not before", () =>
    simulate(Effect.fnUntraced(function*(world) {
      const { processes, starts } = yield* startReplicas(world, 2, host)
      const now = yield* Clock.currentTimeMillis
      const ids = [...Array(COUNT).keys()]
      yield* Effect.forEach(
        ids,
        (id) => Tenant.transact(Cell.castLaterTx("Note", now, { tuid: [id], at: now + 2_000 }))
      )
      yield* processes[0]!.freeze(60_000)
      const clients = yield* Effect.forEach(ids, (id) => Cell.client({ tuid: [id] }))
      const countQueuedAt = (millis: number) =>
        Effect.flatMap(Clock.currentTimeMillis, (time) => Effect.sleep(now + millis - time)).pipe(
          Effect.andThen(Effect.forEach(clients, (client) => client.queueLength, { concurrency: "unbounded" })),
          Effect.map((lengths) => lengths.filter((length) => length > 0).length)
        )
      assert.strictEqual(yield* countQueuedAt(2_900), 0)
      const handled = (yield* Queue.clear(starts)).length
      assert.isTrue(handled > 0 && handled < COUNT)
      assert.strictEqual(yield* countQueuedAt(3_200), COUNT - handled)
    })))
})
