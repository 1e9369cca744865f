/** Tests how `Tenant.makeMap` follows the store, fails and shuts down, in virtual time. */
import { assert } from "@effect/vitest"
import { Cause, Clock, Context, Effect, Exit, Fiber, Layer, Logger, References, Scope, Semaphore } from "effect"
import { Backend, BackendError, MemoryBackend, Tenant } from "effect-dgen"
import type { StoreTimeline } from "../../../src/internal/backend/shared/timeline.ts"
import { itVirtual } from "../../support/itVirtual.ts"
import { untilTrue } from "../../support/until.ts"
import { Chores, currentId, makeCustomerApp, next } from "./customerApp.ts"

interface Line {
  readonly level: string
  readonly text: string
  readonly tenant: unknown
}

const test = (
  title: string,
  body: (log: Array<Line>) => Effect.gen.Return<void, unknown, Backend.Backend | Scope.Scope>
) =>
  itVirtual(title, () => {
    const log: Array<Line> = []
    const logger = Logger.make(({ cause, fiber, logLevel, message }) => {
      const { tenant } = fiber.getRef(References.CurrentLogAnnotations)
      log.push({ level: logLevel, text: `${message} ${Cause.pretty(cause)}`, tenant })
    })
    return Effect.gen(() => body(log)).pipe(
      Effect.scoped,
      Effect.provide([MemoryBackend.layer, Logger.layer([logger])])
    )
  }, "10 minutes")

/** These two change the store without the map, as another process does. */
const create = (id: string) => Effect.provide(Effect.void, Tenant.layer(["customers", id]))
const remove = (id: string) => Tenant.remove(["customers", id])

const aMinute = Effect.sleep("1 minute")

const outage = new BackendError.BackendError({ reason: new BackendError.Unavailable({ message: "the store is down" }) })

const withDirectory = (change: (directory: Backend.Directory) => Partial<Backend.Directory>) =>
  Effect.updateService(Backend.Backend, (backend) => ({
    ...backend,
    directory: { ...backend.directory, ...change(backend.directory) }
  }))

test(
  "a map follows creations, removals and a new tenant with the same id within a minute, without a warning",
  function*(log) {
    const app = makeCustomerApp()
    const customers = yield* Tenant.makeMap(["customers"], () => app.layer)
    yield* Effect.all([Effect.sleep("1 second"), create("acme"), create("globex"), aMinute])
    assert.sameMembers(app.open, ["acme", "globex"])
    yield* Effect.provide(next, customers.get("acme"))
    yield* Effect.all([remove("globex"), remove("acme"), create("acme"), aMinute])
    assert.deepStrictEqual(app.open, ["acme"])
    assert.strictEqual(yield* Effect.provide(next, customers.get("acme")), 1)
    assert.deepStrictEqual(log, [])
  }
)

test("concurrent requests open a new tenant at once, once, and without their own services", function*() {
  const Caller = Context.Reference("test/Caller", { defaultValue: () => "nobody" })
  const builds: Array<string> = []
  const layer = Layer.effectDiscard(Effect.map(Caller, (caller) => builds.push(caller)))
  const customers = yield* Tenant.makeMap(["customers"], () => layer)
  yield* Effect.andThen(Effect.sleep("1 second"), create("acme"))
  const start = yield* Clock.currentTimeMillis
  const request = Effect.provideService(Effect.provide(currentId, customers.get("acme")), Caller, "ada")
  assert.deepStrictEqual(yield* Effect.all([request, request, request], { concurrency: 3 }), ["acme", "acme", "acme"])
  assert.deepStrictEqual([builds, (yield* Clock.currentTimeMillis) - start], [["nobody"], 0])
})

test("a request that is interrupted does not interrupt the opening", function*() {
  const app = makeCustomerApp()
  const slow = Layer.provide(app.layer, Layer.effectDiscard(Effect.sleep("2 seconds")))
  const customers = yield* Tenant.makeMap(["customers"], () => slow)
  yield* Effect.andThen(Effect.sleep("1 second"), create("acme"))
  yield* Effect.timeoutOption(Effect.provide(next, customers.get("acme")), "1 second")
  yield* Effect.sleep("2 seconds")
  assert.deepStrictEqual(app.open, ["acme"])
})

test("a tenant that is replaced while a request waits for its opening is opened only once", function*() {
  const app = makeCustomerApp()
  const slow = Layer.provide(app.layer, Layer.effectDiscard(Effect.sleep("2 seconds")))
  // A lookup that does not wait lets the request go on within the interruption of the first opening.
  const prefixes = new Map<string, Uint8Array | undefined>()
  const { directory } = yield* Backend.Backend
  const recreate = Effect.all([remove("acme"), create("acme")]).pipe(
    Effect.andThen(directory.find(["customers", "acme"])),
    Effect.map((prefix) => prefixes.set("acme", prefix))
  )
  const customers = yield* Tenant.makeMap(["customers"], () => slow).pipe(
    withDirectory(() => ({ find: (path) => Effect.sync(() => prefixes.get(path.at(-1)!)) }))
  )
  yield* Effect.andThen(Effect.sleep("1 second"), recreate)
  const request = yield* Effect.forkChild(Effect.provide(currentId, customers.get("acme")))
  yield* Effect.all([Effect.sleep("1 second"), recreate, customers.create("acme"), Fiber.join(request), aMinute])
  assert.deepStrictEqual(app.open, ["acme"])
})

test("a tenant that is removed just after it was found is not created again", function*() {
  const { directory } = yield* Backend.Backend
  const app = makeCustomerApp()
  yield* create("acme")
  yield* Tenant.makeMap(["customers"], () => app.layer).pipe(
    withDirectory(({ find }) => ({ find: (path) => Effect.tap(find(path), directory.remove(path)) }))
  )
  yield* aMinute
  assert.deepStrictEqual([yield* directory.list!(["customers"]), app.open], [[], []])
})

test("a tenant whose creation a restore has lost stays open, although a pass runs before it is created again", function*() {
  const timeline = (yield* Backend.Backend).timeline as StoreTimeline
  let isLost = false
  const app = makeCustomerApp()
  yield* create("acme")
  const createSlowly = Effect.delay(Effect.sync(() => isLost = false), "30 seconds")
  yield* Tenant.makeMap(["customers"], () => app.layer).pipe(
    withDirectory(({ find, open }) => ({
      find: (path) => Effect.suspend(() => isLost ? Effect.undefined : find(path)),
      open: (path, prefix) => Effect.andThen(createSlowly, open(path, prefix))
    }))
  )
  yield* Effect.sleep("1 second")
  isLost = true
  timeline.advance()
  yield* aMinute
  assert.deepStrictEqual([app.open, isLost], [["acme"], false])
})

for (const read of ["list", "find"] as const) {
  test(`a failure of ${read} closes no tenant, is logged, and ends with the outage`, function*(log) {
    let isDown = false
    const app = makeCustomerApp()
    yield* create("acme")
    const customers = yield* Tenant.makeMap(["customers"], () => app.layer).pipe(
      withDirectory((directory) => ({
        [read]: (path: Array<string>) =>
          Effect.suspend<unknown, unknown, never>(() => isDown ? outage : directory[read]!(path))
      }))
    )
    yield* untilTrue(() => app.open.length === 1)
    yield* Effect.sleep("1 second")
    isDown = true
    yield* Effect.all([create("globex"), aMinute, Effect.provide(next, customers.get("acme"))])
    assert.deepStrictEqual(app.open, ["acme"])
    assert.include(log[0]!.text, "the store is down")
    isDown = false
    yield* aMinute
    assert.deepStrictEqual(app.open, ["acme", "globex"])
  })
}

test("on a slow machine, a map opens eight tenants at a time, and each only once", function*(log) {
  const ids = Array.from({ length: 100 }, (_, index) => `${index}`)
  yield* Effect.forEach(ids, create)
  const cpu = yield* Semaphore.make(1)
  const builds = { begun: 0, ended: 0, mostAtOnce: 0 }
  // A build needs one second of a CPU that all builds share.
  const build = Effect.gen(function*() {
    builds.mostAtOnce = Math.max(builds.mostAtOnce, ++builds.begun - builds.ended)
    for (let slice = 0; slice < 5; slice++) yield* Effect.andThen(cpu.withPermit(Effect.sleep(200)), Effect.yieldNow)
    builds.ended++
  })
  yield* Tenant.makeMap(["customers"], () => Layer.effectDiscard(build))
  yield* Effect.sleep("105 seconds")
  assert.deepStrictEqual([builds, log], [{ begun: 100, ended: 100, mostAtOnce: 8 }, []])
})

const FAULTS = {
  fails: [() => Layer.effectDiscard(Effect.fail(new Error("no licence"))), "no licence"],
  throws: [() => assert.fail("a typo"), "a typo"],
  hangs: [() => Layer.effectDiscard(Effect.never), "not built within a minute"],
  "provides another tenant": [() => Tenant.layer(["shared"]), "provides the tenant [\"shared\"]"]
} as const

for (const [fault, [broken, message]] of Object.entries(FAULTS)) {
  test(`tenants whose layer ${fault} are each logged and tried again, and the others run`, function*(log) {
    const brokenIds = Array.from({ length: 10 }, (_, index) => `broken ${index}`)
    yield* Effect.forEach([...brokenIds, "working"], create)
    let isRepaired = false
    const lookup = (id: string): Layer.Layer<never, unknown, Backend.Backend> =>
      isRepaired || id === "working" ? Layer.effectDiscard(Effect.sync(() => built.push(id))) : broken()
    const built: Array<string> = []
    const customers = yield* Tenant.makeMap(["customers"], lookup)
    // The first eight tenants delay the others only if they hang, and then by ten seconds.
    yield* Effect.sleep(fault === "hangs" ? "11 seconds" : "1 second")
    assert.deepStrictEqual(built, ["working"])
    const request = yield* Effect.exit(Effect.provide(currentId, customers.get("broken 0")))
    assert.include(Exit.isFailure(request) && Cause.pretty(request.cause), message)
    yield* Effect.sleep("15 seconds")
    const logged = log.filter(({ text }) => text.includes(message)).map(({ tenant }) => tenant)
    assert.includeMembers(logged, brokenIds.map((id) => `customers/${id}`))
    isRepaired = true
    yield* Effect.all([aMinute, aMinute])
    assert.sameMembers(built, [...brokenIds, "working"])
  })
}

test("all tenants shut down together, and start no job meanwhile", function*() {
  let started = 0
  const app = makeCustomerApp(() => Effect.andThen(Effect.sync(() => started++), Effect.sleep("8 seconds")))
  const scope = yield* Scope.make()
  const customers = yield* Scope.provide(Tenant.makeMap(["customers"], () => app.layer), scope)
  for (let index = 0; index < 5; index++) {
    yield* customers.create(`${index}`)
    const add = Tenant.transact(Effect.forEach([1, 2, 3], (id) => Chores.add(id, "")))
    yield* Effect.provide(add, customers.get(`${index}`))
  }
  yield* untilTrue(() => started === 5)
  const start = yield* Clock.currentTimeMillis
  const closing = yield* Effect.forkChild(Scope.close(scope, Exit.void))
  // A job that is finishing may still need its tenant.
  assert.strictEqual(yield* Effect.delay(Effect.provide(currentId, customers.get("0")), "1 second"), "0")
  yield* Fiber.join(closing)
  assert.isAtMost((yield* Clock.currentTimeMillis) - start, 8_000)
  assert.deepStrictEqual([started, app.open], [5, []])
  assert.include((yield* Effect.flip(Effect.provide(next, customers.get("0")))).message, "has closed")
})

const addChores = Tenant.transact(Effect.forEach([1, 2, 3], (id) => Chores.add(id, "")))

test("the hosts of all tenants outlast the jobs of all tenants", function*() {
  const events: Array<string> = []
  const callIdle = (): Effect.Effect<unknown, unknown> => Effect.provide(next, customers.get("idle"))
  const note = (event: string) => Effect.sync(() => void events.push(event))
  const app = makeCustomerApp(() =>
    Effect.all([note("started"), Effect.sleep("8 seconds"), callIdle(), note("ended")], { discard: true })
  )
  const scope = yield* Scope.make()
  const customers = yield* Scope.provide(Tenant.makeMap(["customers"], () => app.layer), scope)
  yield* Effect.forEach(["idle", "busy"], customers.create)
  yield* Effect.provide(addChores, customers.get("busy"))
  yield* untilTrue(() => events.length === 1)
  yield* Scope.close(scope, Exit.void)
  assert.deepStrictEqual(events, ["started", "ended"])
})

test("stopWorkers awaits the running jobs, leaves the hosts, and covers a tenant that opens later", function*() {
  const started: Array<string> = []
  const app = makeCustomerApp(() => Effect.andThen(Effect.sync(() => started.push("job")), Effect.sleep("8 seconds")))
  const customers = yield* Tenant.makeMap(["customers"], () => app.layer)
  yield* Effect.andThen(customers.create("acme"), Effect.provide(addChores, customers.get("acme")))
  yield* untilTrue(() => started.length === 1)
  const start = yield* Clock.currentTimeMillis
  yield* customers.stopWorkers
  assert.closeTo((yield* Clock.currentTimeMillis) - start, 8_000, 100)
  yield* Effect.provide(addChores, Tenant.layer(["customers", "globex"]))
  for (const id of ["acme", "globex"]) assert.strictEqual(yield* Effect.provide(next, customers.get(id)), 1)
  yield* aMinute
  assert.deepStrictEqual(started, ["job"])
})

test("the log of a dead job and that of a request name their tenant", function*(log) {
  const app = makeCustomerApp(() => Effect.fail("no paper"))
  const customers = yield* Tenant.makeMap(["customers"], () => app.layer)
  // Only the first five of equal entries in one tenant are written.
  const ids = [..."abcdefg"]
  for (const id of ids) {
    yield* customers.create(id)
    yield* Effect.provide(Effect.andThen(Tenant.transact(Chores.add(1, "")), Effect.log("added")), customers.get(id))
  }
  yield* Effect.sleep("5 seconds")
  for (const words of ["no paper", "added"]) {
    const lines = log.filter(({ text }) => text.includes(words))
    assert.sameMembers(lines.map(({ tenant }) => tenant), ids.map((id) => `customers/${id}`))
  }
})

test("a job can remove its own tenant", function*() {
  const app = makeCustomerApp((id): Effect.Effect<void, unknown> => Effect.asVoid(customers.remove(id)))
  const customers = yield* Tenant.makeMap(["customers"], () => app.layer)
  yield* customers.create("acme")
  yield* Effect.provide(Tenant.transact(Chores.add(1, "acme")), customers.get("acme"))
  yield* aMinute
  assert.deepStrictEqual([app.open, yield* remove("acme")], [[], false])
})

test("a map refuses an invalid path or id, and changes nothing", function*() {
  const customers = yield* Tenant.makeMap(["customers"], () => Layer.empty)
  yield* customers.create("acme")
  const attempts = ["", undefined as never].flatMap((id) => [
    customers.create(id),
    customers.remove(id),
    Effect.provide(Effect.void, customers.get(id))
  ])
  for (const attempt of [...attempts, Tenant.makeMap([], () => Layer.empty)]) {
    assert.include(
      (yield* Effect.flip<unknown, Error, Backend.Backend | Scope.Scope>(attempt)).message,
      "non-empty strings"
    )
  }
  assert.deepStrictEqual(yield* (yield* Backend.Backend).directory.list!(["customers"]), ["acme"])
})

test("a listing has each child once, across several reads", function*() {
  const { directory } = yield* Backend.Backend
  const ids = Array.from({ length: 200 }, (_, index) => `${1_000 + index}`)
  for (const id of ids) yield* Effect.forEach([[id], [id, "a"], [id, "b"]], (path) => directory.open(["many", ...path]))
  assert.deepStrictEqual(yield* directory.list!(["many"]), ids)
})
