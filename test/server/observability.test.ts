/** Tests the spans, log annotations and metrics of servers and jobs. */
import { assert, describe } from "@effect/vitest"
import {
  Console,
  Deferred,
  Effect,
  Exit,
  Fiber,
  Layer,
  Logger,
  Metric,
  References,
  Schedule,
  Schema,
  Tracer
} from "effect"
import { DgenServer, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { itVirtual } from "../support/itVirtual.ts"
import { until, untilTrue } from "../support/until.ts"

class Watched extends DgenServer.Service<Watched>()("Watched", {
  state: Schema.Int,
  messages: {
    Add: DgenServer.call({ payload: Schema.Int, success: Schema.Int }),
    Slow: DgenServer.call({ locks: true }),
    Reject: DgenServer.call({ error: Schema.String }),
    Poison: DgenServer.call(),
    Note: DgenServer.cast()
  },
  actions: { Done: Schema.Int }
}) {}

const watched = Watched.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Add: (by, state) =>
      Effect.as(
        Effect.withSpan(Effect.void, "inside"),
        DgenServer.reply(state + by, state + by, [Watched.action("Done", state + by)])
      ),
    Slow: (_, state) => DgenServer.lock(state),
    Reject: () => Effect.fail("no"),
    Poison: () => Effect.die("poison"),
    Note: (_, state) => DgenServer.noReply(state)
  }
})

const setup = (options: DgenServer.Options) =>
  Effect.gen(function*() {
    const done = yield* Deferred.make<void>()
    const deadLetterSeen = yield* Deferred.make<void>()
    const server = yield* Watched.start(watched, { tuid: ["Watched"], restart: Schedule.forever, ...options }).pipe(
      Effect.provide([
        Watched.layerActions({ Done: () => Effect.sync(() => void Deferred.doneUnsafe(done, Exit.void)) }),
        Watched.layerDeadLetter(() => Effect.sync(() => void Deferred.doneUnsafe(deadLetterSeen, Exit.void))),
        Watched.layerLocked({ Slow: (_, state) => DgenServer.reply(undefined, state) })
      ])
    )
    return { server, acted: Deferred.await(done), deadLettered: Deferred.await(deadLetterSeen) }
  })

const inMemory = Effect.provide(Tenant.layer(["observed"]).pipe(Layer.provide(MemoryBackend.layer)))

/** Runs an effect with a tracer that records all spans. */
const traced = <A, E, R>(effect: (spans: Array<Tracer.Span>) => Effect.Effect<A, E, R>) =>
  Effect.suspend(() => {
    const spans: Array<Tracer.Span> = []
    const tracer = Tracer.make({
      span: (options) => {
        const span = new Tracer.NativeSpan(options)
        spans.push(span)
        return span
      }
    })
    return Effect.provideService(effect(spans), Tracer.Tracer, tracer)
  })

const parentSpanId = (span: Tracer.Span | undefined): string | undefined =>
  span?.parent._tag === "Some" ? span.parent.value.spanId : undefined

describe("spans", () => {
  itVirtual(
    "the span of a job attempt is the parent of its handler's spans",
    () =>
      traced((spans) =>
        Effect.gen(function*() {
          const Work = Jobs.make("work", { data: Schema.Int })
          yield* Layer.build(Work.layerWorker(() => Effect.withSpan(Effect.void, "inside")))
          yield* Tenant.transact(Work.add("one", 1))
          yield* Jobs.wait(yield* Work.subscribe("one"), { state: "finished" })
          const run = spans.find((span) => span.name === "process work")
          assert.deepStrictEqual(
            [...run!.attributes].filter(([key]) => !key.startsWith("messaging.")),
            [["kind", "job"], ["type", "work"], ["id", "one"], ["attempt", 1]]
          )
          assert.strictEqual(parentSpanId(spans.find((span) => span.name === "inside")), run!.spanId)
        })
      ).pipe(Effect.scoped, inMemory)
  )

  itVirtual(
    "the span of each job attempt links to the span that added the job, even in another process",
    () =>
      traced((spans) =>
        Effect.gen(function*() {
          const Work = Jobs.make("linked", { data: Schema.Int, retry: Schedule.spaced("1 milli") })
          yield* Effect.withSpan(Tenant.transact(Work.add("one", 1)), "adding")
          yield* Tenant.transact(Work.add("alone", 1, { scheduledAt: 1 }))
          const { path } = yield* CurrentTenant
          const worker = Work.layerWorker((job) =>
            job.attempt < 3 && job.id === "one" ? Effect.fail("no") : Effect.void
          )
          yield* Effect.withSpan(Layer.build(Layer.provide(worker, Layer.fresh(Tenant.layer(path)))), "building")
          for (const id of ["one", "alone"]) yield* Jobs.wait(yield* Work.subscribe(id), { state: "finished" })
          const runs = (id: string) =>
            spans.filter(({ attributes, name }) => name === "process linked" && attributes.get("id") === id)
          const adding = spans.find(({ name }) => name === "adding")!
          assert.deepStrictEqual(runs("one").map(({ attributes }) => attributes.get("attempt")), [1, 2, 3])
          for (const run of runs("one")) {
            assert.deepStrictEqual(run.links.map(({ span }) => [span.traceId, span.spanId]), [[
              adding.traceId,
              adding.spanId
            ]])
            assert.isUndefined(parentSpanId(run))
            assert.notStrictEqual(run.traceId, adding.traceId)
          }
          assert.deepStrictEqual(runs("alone").map(({ links }) => links), [[]])
        })
      ).pipe(Effect.scoped, Effect.provide(Tenant.layer(["observed"]).pipe(Layer.provideMerge(MemoryBackend.layer))))
  )

  for (const consumeK of [1, 5]) {
    itVirtual(
      `the spans of a call and its handler share a trace, and its actions have a span (consumeK ${consumeK})`,
      () =>
        traced((spans) =>
          Effect.gen(function*() {
            const { acted, server } = yield* setup({ consumeK })
            yield* Effect.withSpan(server.call("Add", 2), "program")
            yield* acted
            const named = (name: string) => spans.find((span) => span.name === name)
            const call = named("call Watched.Add")
            assert.strictEqual(parentSpanId(call), named("program")?.spanId)
            assert.strictEqual(call?.attributes.get("tag"), "Add")
            const callback = named("process Watched.Add")
            assert.strictEqual(callback?.attributes.get("tag"), "Add")
            assert.strictEqual(parentSpanId(callback), call?.spanId)
            assert.strictEqual(callback!.traceId, call!.traceId)
            assert.strictEqual(parentSpanId(named("inside")), callback?.spanId)
            assert.isDefined(named("actions Watched.Add"))
            if (consumeK > 1) assert.isDefined(named("consume Watched"))
          }).pipe(Effect.scoped, inMemory)
        )
    )
  }

  itVirtual(
    "the span of a locked handler names its server and message",
    () =>
      traced((spans) =>
        Effect.gen(function*() {
          const { server } = yield* setup({})
          yield* server.call("Slow")
          const locked = spans.find((span) => span.name === "locked Watched.Slow")
          assert.deepInclude(Object.fromEntries(locked!.attributes), { server: "Watched", tag: "Slow" })
        }).pipe(Effect.scoped, inMemory)
      )
  )
})

describe("spans of actions, locked handlers and dead-letter handlers", () => {
  for (const consumeK of [1, 5]) {
    itVirtual(
      `spans of side effects descend from their message's span, not the server's start (consumeK ${consumeK})`,
      () =>
        traced((spans) =>
          Effect.gen(function*() {
            const inside = (label: string) => Effect.withSpan(Effect.void, `inside ${label}`)
            const acted = yield* Deferred.make<void>()
            const deadLetterSeen = yield* Deferred.make<void>()
            const server = yield* Watched.start(watched, {
              tuid: ["Watched", 7],
              restart: Schedule.forever,
              consumeK,
              deadLetterThreshold: 1
            }).pipe(
              Effect.provide([
                Watched.layerActions({
                  Done: () =>
                    Effect.andThen(inside("action"), Effect.sync(() => void Deferred.doneUnsafe(acted, Exit.void)))
                }),
                Watched.layerLocked({
                  Slow: (_, state) => Effect.as(inside("locked"), DgenServer.reply(undefined, state))
                }),
                Watched.layerDeadLetter(() =>
                  Effect.andThen(
                    inside("dead letter"),
                    Effect.sync(() => void Deferred.doneUnsafe(deadLetterSeen, Exit.void))
                  )
                )
              ]),
              Effect.withSpan("start")
            )
            yield* Effect.withSpan(server.call("Add", 2), "adding")
            yield* Deferred.await(acted)
            yield* Effect.withSpan(server.call("Slow"), "locking")
            yield* Effect.exit(Effect.withSpan(server.call("Poison"), "poisoning"))
            yield* Deferred.await(deadLetterSeen)
            const byId = new Map(spans.map((span) => [span.spanId, span]))
            /** Returns the span names from the named span up to its root. */
            const ancestry = (name: string) => {
              const names: Array<string> = []
              for (
                let span = spans.find((item) => item.name === name);
                span !== undefined;
                span = byId.get(parentSpanId(span) ?? "")
              ) names.push(span.name)
              return names
            }
            assert.deepStrictEqual(ancestry("inside action"), [
              "inside action",
              "actions Watched.Add",
              "process Watched.Add",
              "call Watched.Add",
              "adding"
            ])
            assert.deepStrictEqual(ancestry("inside locked"), [
              "inside locked",
              "locked Watched.Slow",
              "process Watched.Slow",
              "call Watched.Slow",
              "locking"
            ])
            assert.deepStrictEqual(ancestry("inside dead letter").at(-1), "poisoning")
            for (const { attributes, name } of spans) {
              if (name.includes(" Watched")) assert.strictEqual(attributes.get("tuid"), "[\"Watched\",7]", name)
            }
          }).pipe(Effect.scoped, inMemory, Effect.provideService(Metric.MetricRegistry, new Map()))
        )
    )
  }
})

describe("server identity", () => {
  itVirtual("action handlers receive the tuid and the message id", () =>
    Effect.gen(function*() {
      const contexts: Array<DgenServer.ActionContext> = []
      const ids: Array<string> = []
      const behaviour = Watched.behaviour({
        init: Effect.succeed(0),
        handlers: {
          Add: (by, state, { id }) => {
            ids.push(id)
            return DgenServer.reply(state + by, state + by, [Watched.action("Done", by), Watched.action("Done", by)])
          },
          Slow: (_, state) => DgenServer.lock(state),
          Reject: () => Effect.fail("no"),
          Poison: () => Effect.die("poison"),
          Note: (_, state) => DgenServer.noReply(state)
        }
      })
      const server = yield* Watched.start(behaviour, { tuid: ["Watched", 7], consumeK: 3 }).pipe(
        Effect.provide([
          Watched.layerActions({ Done: (_, context) => Effect.sync(() => void contexts.push(context)) }),
          Watched.layerLocked({ Slow: (_, state) => DgenServer.reply(undefined, state) })
        ])
      )
      yield* server.call("Add", 1)
      yield* server.call("Add", 2)
      yield* untilTrue(() => contexts.length === 4)
      assert.deepStrictEqual(contexts.map(({ id }) => id), [ids[0], ids[0], ids[1], ids[1]])
      assert.notStrictEqual(ids[0], ids[1])
      assert.deepStrictEqual(contexts[0]!.tuid, ["Watched", 7])
    }).pipe(Effect.scoped, inMemory))

  itVirtual("errors and log annotations name the server and its tuid", () =>
    Effect.gen(function*() {
      const lines: Array<Record<string, unknown>> = []
      const logger = Logger.make(({ fiber }) => void lines.push(fiber.getRef(References.CurrentLogAnnotations)))
      const client = yield* Watched.client({ tuid: ["Watched", Uint8Array.of(255), 8n] })
      const timeout: any = yield* Effect.flip(client.call("Add", 1, { timeout: 1 }))
      assert.strictEqual(timeout._tag, "CallTimeout")
      assert.strictEqual(timeout.tuid, "[\"Watched\",0xff,8]")
      assert.include(timeout.message, "0xff")
      assert.notInclude(timeout.message, "still processed")
      const { acted, server } = yield* setup({ consumeK: 2 })
      yield* server.call("Add", 1)
      yield* acted
      const error: any = yield* Effect.flip(Effect.provide(server.priorityCall("Poison"), Logger.layer([logger])))
      assert.deepStrictEqual([error.server, error.tuid], ["Watched", "[\"Watched\"]"])
      assert.deepInclude(lines[0]!, { server: "Watched", tuid: "[\"Watched\"]" })
    }).pipe(Effect.scoped, inMemory, Effect.provide(Logger.layer([]))))
})

/** Returns the state of the metric with the given attributes. */
const metric = (name: string, attributes: Record<string, string>) =>
  Effect.map(Metric.snapshot, (metrics) =>
    metrics.find((item) =>
      item.id === name &&
      Object.entries({ server: "Watched", ...attributes }).every(([key, value]) =>
        (item.attributes as any)?.[key] === value
      )
    )?.state as any)

class Backlog extends DgenServer.Service<Backlog>()("Backlog", {
  state: Schema.Int,
  messages: { Put: DgenServer.cast() },
  actions: { Wait: Schema.Int }
}) {}

const backlogBehaviour = Backlog.behaviour({
  init: Effect.succeed(0),
  handlers: { Put: (_, n) => DgenServer.noReply(n + 1, [Backlog.action("Wait", n)]) }
})

describe("gauges", () => {
  itVirtual(
    "gauges aggregate all servers of a definition and exclude idle and stopped servers",
    () =>
      Effect.gen(function*() {
        const value = (id: string) =>
          Effect.map(metric(id, { server: "Backlog" }), (state): number | undefined => state?.value)
        const length = value("effect_dgen_queue_length")
        const start = Effect.fnUntraced(function*(tuid: number, messages: number) {
          const go = yield* Deferred.make<void>()
          const acting = yield* Deferred.make<void>()
          const client = yield* Backlog.client({ tuid: ["Backlog", tuid] })
          yield* client.castAll(Array.from({ length: messages }, () => ["Put"] as const))
          yield* Effect.sleep(10 * messages)
          const server = yield* Backlog.start(backlogBehaviour, { tuid: ["Backlog", tuid] }).pipe(
            Effect.provide(Backlog.layerActions({
              Wait: () => Effect.andThen(Deferred.succeed(acting, undefined), Deferred.await(go))
            }))
          )
          yield* Deferred.await(acting)
          return { server, go: Deferred.succeed(go, undefined) }
        })
        const three = yield* start(1, 3)
        const five = yield* start(2, 5)
        // Each consumer measured its queue before it took the first message.
        assert.strictEqual(yield* length, 8)
        assert.strictEqual(yield* value("effect_dgen_oldest_message_age_millis"), 50)
        yield* three.go
        yield* until(length, (sum) => sum === 5)
        const stopping = yield* Effect.forkChild(five.server.stop(), { startImmediately: true })
        assert.strictEqual(yield* length, 0)
        assert.strictEqual(yield* value("effect_dgen_oldest_message_age_millis"), 0)
        yield* five.go
        yield* Fiber.join(stopping)
        assert.strictEqual(yield* length, 0)
      }).pipe(
        Effect.scoped,
        inMemory,
        Effect.provide(Logger.layer([])),
        Effect.provideService(Metric.MetricRegistry, new Map())
      )
  )
})

describe("metrics", () => {
  itVirtual(
    "metrics record messages by outcome, dead letters, batch sizes and handler durations",
    () =>
      Effect.gen(function*() {
        const { deadLettered, server } = yield* setup({ consumeK: 5, deadLetterThreshold: 2 })
        const count = (outcome: string) =>
          Effect.map(metric("effect_dgen_messages_total", { outcome }), (state): number => state?.count ?? 0)
        const counts = Effect.all({
          reply: count("reply"),
          error: count("error"),
          lock: count("lock"),
          noReply: count("noReply"),
          crash: count("crash")
        })
        // Metrics are shared by the process, so other tests also increment them.
        const before = yield* counts
        yield* server.call("Add", 1)
        yield* Effect.exit(server.call("Reject"))
        yield* server.call("Slow")
        yield* server.cast("Note")
        assert.strictEqual((yield* Effect.flip(server.call("Poison")))._tag, "DeadLettered")
        yield* deadLettered
        const after = yield* counts
        const added = Object.entries(after).map(([name, value]) => [name, value - before[name as keyof typeof before]])
        // The reply of the locked handler also counts.
        assert.deepStrictEqual(Object.fromEntries(added), { reply: 2, error: 1, lock: 1, noReply: 1, crash: 2 })
        assert.strictEqual((yield* metric("effect_dgen_dead_letters_total", {})).count, 1)
        assert.isAbove((yield* metric("effect_dgen_batch_size", {})).count, 3)
        assert.isAbove((yield* metric("effect_dgen_handler_millis", {})).count, 3)
        assert.isDefined(yield* metric("effect_dgen_queue_length", {}))
        assert.isDefined(yield* metric("effect_dgen_oldest_message_age_millis", {}))
      }).pipe(Effect.scoped, inMemory, Effect.provide(Logger.layer([])))
  )
})

describe("logging in job handlers", () => {
  for (const kind of ["layerWorker", "layerBatchWorker"] as const) {
    itVirtual(
      `a job handler's logs have both the job's and the application's annotations (${kind})`,
      () =>
        Effect.gen(function*() {
          const Mails = Jobs.make("mails", { data: Schema.Int })
          const seen = yield* Deferred.make<unknown>()
          const handler = () => Effect.asVoid(Deferred.complete(seen, References.CurrentLogAnnotations))
          const worker = kind === "layerWorker" ? Mails.layerWorker(handler) : Mails.layerBatchWorker(handler)
          yield* Effect.annotateLogs(Layer.build(worker), { region: "north" })
          yield* Tenant.transact(Mails.add(7, 0))
          assert.deepStrictEqual(yield* Deferred.await(seen), { region: "north", job: "7", jobType: "mails" })
        }).pipe(Effect.scoped, Effect.provide(Layer.provide(Tenant.layer(["lines"]), MemoryBackend.layer)))
    )
  }

  itVirtual("a job handler does not fail when Effect's default logger throws", () =>
    Effect.gen(function*() {
      const Mails = Jobs.make("mails", { data: Schema.Int })
      const logged = yield* Deferred.make<void>()
      const worker = Mails.layerWorker(() => Effect.asVoid(Deferred.complete(logged, Effect.log("sent"))))
      const closed = { ...console, log: () => assert.fail("the console is closed") }
      yield* Effect.provideService(Layer.build(worker), Console.Console, closed)
      yield* Tenant.transact(Mails.add(7, 0))
      yield* Deferred.await(logged)
    }).pipe(Effect.scoped, inMemory))
})
