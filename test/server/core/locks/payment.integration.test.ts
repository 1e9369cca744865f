/** Checks that `paymentServer.ts` charges an order once despite retries, timeouts and crashes. */
import { assert, describe, it } from "@effect/vitest"
import { Deferred, Effect, Exit, Fiber, Layer, Logger, Scope } from "effect"
import { MemoryBackend, SqliteBackend, Tenant } from "effect-dgen"
import { type ChildProcess, fork } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { markdownBlocks, read } from "../../../docs/documents.ts"
import { itVirtual } from "../../../support/itVirtual.ts"
import { temporaryFolder } from "../../../support/temporary.ts"
import { until } from "../../../support/until.ts"
import { behaviour, Declined, Order, OrderLocked, Payments } from "./paymentServer.ts"

/** A search that lags behind the charges, so that only the key protects the buyer. */
const find = () => Effect.undefined

/** A payment service that charges once per key. Its first request completes `requested` and then hangs. */
const bank = Effect.gen(function*() {
  const charged = new Map<string, number>()
  const requested = yield* Deferred.make<void>()
  let requests = 0
  const layer = Layer.succeed(Payments, {
    find,
    charge: (key, cents) =>
      Effect.suspend(() => {
        if (!charged.has(key)) charged.set(key, cents)
        return requests++ === 0
          ? Effect.andThen(Deferred.succeed(requested, undefined), Effect.never)
          : Effect.succeed(`receipt for ${charged.get(key)}`)
      })
  })
  return { charged, requested: Deferred.await(requested), layer, requests: () => requests }
})

/** A payment service that charges once per key, and blocks every request until the test runs `respond`. */
const controlledBank = Effect.gen(function*() {
  const charged = new Map<string, number>()
  const requested = yield* Deferred.make<void>()
  const respond = yield* Deferred.make<void>()
  let requests = 0
  const layer = Layer.succeed(Payments, {
    find,
    charge: (key, cents) =>
      Effect.gen(function*() {
        requests++
        if (!charged.has(key)) charged.set(key, cents)
        yield* Deferred.succeed(requested, undefined)
        yield* Deferred.await(respond)
        return `receipt for ${charged.get(key)}`
      })
  })
  return {
    charged,
    requested: Deferred.await(requested),
    respond: Deferred.succeed(respond, undefined),
    layer,
    requests: () => requests
  }
})

/** Starts a child process that runs the order server. The process is killed when the scope closes. */
const startChild = (filename: string, folder: string, hangAt: "before" | "after" | "never") =>
  Effect.acquireRelease(
    Effect.sync(() =>
      fork(path.join(import.meta.dirname, "paymentChild.ts"), [filename, folder, hangAt], {
        execArgv: ["--conditions=effect-dgen-source"]
      })
    ),
    (child) => Effect.sync(() => child.kill("SIGKILL"))
  )

const awaitExit = (child: ChildProcess) =>
  Effect.callback<void>((resume) => void child.once("exit", () => resume(Effect.void)))

/** Waits for a message from the child process. Dies if the process exits first. */
const awaitMessage = (child: ChildProcess, expected: string) =>
  Effect.raceFirst(
    Effect.callback<void>((resume) => {
      const onMessage = (message: unknown) => message === expected && resume(Effect.void)
      child.on("message", onMessage)
      return Effect.sync(() => child.off("message", onMessage))
    }),
    Effect.andThen(awaitExit(child), Effect.die(new Error(`the child process exited before it sent ${expected}`)))
  )

const startOrder = (layer: Layer.Layer<Payments>) =>
  Order.start(behaviour, { tuid: ["order", 1], lockTimeout: "1 minute", shutdownGrace: "20 millis" }).pipe(
    Effect.provide(OrderLocked.pipe(Layer.provide(layer)))
  )

const providerKey = `["order",1,0]`

/**
 * A payment service that repeats its first answer for each key. `script` says what becomes of each request: the card is
 * `declined`, or the service acts and its answer is `lost` or `garbled`. Later requests succeed.
 */
const scriptedBank = (...script: ReadonlyArray<ReadonlyArray<"declined" | "lost" | "garbled">>) => {
  const answers = new Map<string, Exit.Exit<string, Declined>>()
  let requests = 0
  const layer = Layer.succeed(Payments, {
    find,
    charge: (key) =>
      Effect.suspend(() => {
        const faults = script[requests++] ?? []
        const answer = answers.get(key) ??
          (faults.includes("declined")
            ? Exit.fail(new Declined())
            : Exit.succeed(`receipt ${key}`))
        answers.set(key, answer)
        if (faults.includes("garbled")) return Effect.die("the answer is not JSON")
        return faults.includes("lost") ? Effect.never : answer
      })
  })
  return { layer, receipts: () => [...answers.values()].filter(Exit.isSuccess).map(({ value }) => value) }
}

describe("a payment under a lock", () => {
  it("the guide on locks shows the server that is tested", () => {
    const declarations = (code: string) =>
      code.slice(code.indexOf("class Declined")).replaceAll(/hosted: true,|export \{.*|\s/g, "")
    const [server, locked] = markdownBlocks("docs/guides/locks.md")
    const tested = read("test/server/core/locks/paymentServer.ts")
    assert.strictEqual(declarations(server!.code + locked!.code), declarations(tested))
  })

  itVirtual("an empty order cannot be paid, and stays open", () =>
    Effect.gen(function*() {
      const order = yield* startOrder(scriptedBank(["garbled"]).layer)
      assert.strictEqual((yield* Effect.flip(order.call("Pay")))._tag, "EmptyOrder")
      yield* order.call("Add", { cents: 1_750 })
    }).pipe(Effect.scoped, Effect.provide(Tenant.layer(["payment"]).pipe(Layer.provide(MemoryBackend.layer)))))

  /** Each row has a script, and the errors that the buyer sees before a payment succeeds. */
  const RELOADS = [
    ["the lock times out", [["lost"]], ["CallTimeout"]],
    ["the locked handler crashes after the charge", [["garbled"]], ["DeadLettered"]],
    ["the card is declined", [["declined"]], ["Declined"]],
    ["the card is declined, and then the lock times out", [["declined"], ["lost"]], ["Declined", "CallTimeout"]],
    ["the answer that declines the card is lost", [["declined", "lost"]], ["CallTimeout", "Declined"]]
  ] as const

  for (const [title, script, errors] of RELOADS) {
    for (const hasKeys of [true, false]) {
      const page = hasKeys ? "a reloaded page" : "a page without an idempotency key"
      itVirtual(
        `an order is charged once when ${title}, and the buyer pays from ${page}`,
        () =>
          Effect.gen(function*() {
            const { layer, receipts } = scriptedBank(...script)
            const order = yield* startOrder(layer)
            yield* order.call("Add", { cents: 1_750 })
            const pay = (load: number, isPatient: boolean) =>
              order.call("Pay", {
                ...hasKeys && { idempotencyKey: `page ${load}` },
                timeout: isPatient ? 600_000 : 5_000
              })
            for (const [load, tag] of errors.entries()) {
              assert.strictEqual((yield* Effect.flip(pay(load, tag !== "CallTimeout")))._tag, tag)
            }
            const receipt = yield* pay(errors.length, true)
            assert.strictEqual((yield* Effect.flip(order.call("Cancel")))._tag, "NotOpen")
            assert.include(yield* order.state, { status: "paid", cents: 1_750 })
            assert.strictEqual(yield* order.queueLength, 0)
            assert.deepStrictEqual(receipts(), [receipt])
          }).pipe(
            Effect.scoped,
            Effect.provide([Tenant.layer(["payment"]).pipe(Layer.provide(MemoryBackend.layer)), Logger.layer([])])
          )
      )
    }
  }

  itVirtual(
    "an order is charged once when its server stops during the payment and the caller retries",
    () =>
      Effect.gen(function*() {
        const { requested, charged, layer, requests } = yield* bank
        const scope = yield* Scope.fork(yield* Effect.scope)
        const order = yield* startOrder(layer).pipe(Effect.provideService(Scope.Scope, scope))
        yield* order.call("Add", { cents: 1_750 })
        const paying = yield* Effect.forkChild(order.call("Pay"))
        yield* requested
        yield* Scope.close(scope, Exit.void)
        assert.strictEqual((yield* Effect.flip(Fiber.join(paying)))._tag, "ServerStopped")

        const again = yield* startOrder(layer)
        assert.strictEqual(yield* again.call("Pay"), "receipt for 1750")
        assert.strictEqual(yield* again.call("Pay"), "receipt for 1750")
        assert.include(yield* again.state, { status: "paid", cents: 1_750 })
        assert.deepStrictEqual([...charged], [[providerKey, 1_750]])
        assert.strictEqual(requests(), 2)
        assert.strictEqual(yield* again.queueLength, 0)
      }).pipe(
        Effect.scoped,
        Effect.provide([Tenant.layer(["payment"]).pipe(Layer.provide(MemoryBackend.layer)), Logger.layer([])])
      )
  )

  const key = "checkout 4711"
  const receipt = "receipt for 1750"

  /**
   * Defines a test in which `pay` sends `Pay` with one idempotency key. The order must be charged once.
   */
  const paysOnce = (
    title: string,
    pay: (bank: Effect.Success<typeof controlledBank>) => Effect.Effect<void, unknown, Tenant.Tenant | Scope.Scope>
  ) =>
    itVirtual(`an order is charged once when ${title}`, () =>
      Effect.gen(function*() {
        const service = yield* controlledBank
        yield* Effect.scoped(Effect.flatMap(startOrder(service.layer), (order) => order.call("Add", { cents: 1_750 })))
        yield* pay(service)
        const order = yield* Order.client({ tuid: ["order", 1] })
        assert.deepStrictEqual([...service.charged], [[providerKey, 1_750]])
        assert.strictEqual((yield* order.state)?.status, "paid")
        assert.deepStrictEqual(yield* order.result(key), { _tag: "Done", exit: Exit.succeed(receipt) })
        assert.strictEqual(yield* order.queueLength, 0)
      }).pipe(
        Effect.scoped,
        Effect.provide([Tenant.layer(["payment", title]).pipe(Layer.provide(MemoryBackend.layer)), Logger.layer([])])
      ))

  paysOnce("the user clicks twice", ({ respond, layer, requests }) =>
    Effect.gen(function*() {
      const order = yield* startOrder(layer)
      const clicks = yield* Effect.forEach([1, 2], () => Effect.forkChild(order.call("Pay", { idempotencyKey: key })))
      yield* respond
      for (const click of clicks) assert.strictEqual(yield* Fiber.join(click), receipt)
      assert.strictEqual(requests(), 1)
    }))

  paysOnce("the caller retries after a timeout", ({ respond, layer, requests }) =>
    Effect.gen(function*() {
      const order = yield* startOrder(layer)
      assert.strictEqual(
        (yield* Effect.flip(order.call("Pay", { idempotencyKey: key, timeout: "20 millis" })))._tag,
        "CallTimeout"
      )
      const again = yield* Effect.forkChild(order.call("Pay", { idempotencyKey: key }))
      yield* respond
      assert.strictEqual(yield* Fiber.join(again), receipt)
      assert.strictEqual(requests(), 1)
    }))

  paysOnce("the lock owner stalls", ({ respond, requested, layer, requests }) =>
    Effect.gen(function*() {
      // This server stays blocked in its first request until its lock has been broken.
      const stalled = yield* startOrder(layer)
      const paying = yield* Effect.forkChild(Effect.exit(stalled.call("Pay", { idempotencyKey: key })))
      yield* requested
      yield* Order.start(behaviour, { tuid: ["order", 1], lockTimeout: "50 millis", shutdownGrace: "20 millis" }).pipe(
        Effect.provide(OrderLocked.pipe(Layer.provide(layer)))
      )
      yield* until(Effect.sync(requests), (count) => count >= 2)
      yield* respond
      yield* Fiber.join(paying)
      const client = yield* Order.client({ tuid: ["order", 1] })
      assert.strictEqual(yield* client.call("Pay", { idempotencyKey: key }), receipt)
    }))

  paysOnce("a deployment restarts the server", ({ respond, requested, layer, requests }) =>
    Effect.gen(function*() {
      const scope = yield* Scope.fork(yield* Effect.scope)
      const order = yield* startOrder(layer).pipe(Effect.provideService(Scope.Scope, scope))
      const paying = yield* Effect.forkChild(order.call("Pay", { idempotencyKey: key }))
      yield* requested
      yield* Scope.close(scope, Exit.void)
      assert.strictEqual((yield* Effect.flip(Fiber.join(paying)))._tag, "ServerStopped")
      yield* respond
      const next = yield* startOrder(layer)
      assert.strictEqual(yield* next.call("Pay", { idempotencyKey: key }), receipt)
      assert.strictEqual(requests(), 2)
    }))

  for (const killAt of ["before", "after"] as const) {
    it.live(`an order is charged once when the process is killed ${killAt} the charge`, () =>
      Effect.gen(function*() {
        const folder = temporaryFolder()
        const filename = path.join(folder, "orders.db")
        const store = Tenant.layer(["payment"]).pipe(Layer.provide(SqliteBackend.layer({ filename })))
        yield* Effect.gen(function*() {
          const first = yield* startChild(filename, folder, killAt)
          yield* awaitMessage(first, "ready")
          const order = yield* Order.client({ tuid: ["order", 1] })
          yield* order.call("Add", { cents: 1_750 })
          const hangs = yield* Effect.forkChild(awaitMessage(first, "hangs"), { startImmediately: true })
          const paying = yield* Effect.forkChild(order.call("Pay", { idempotencyKey: key, timeout: "1 minute" }))
          yield* Fiber.join(hangs)
          const exited = yield* Effect.forkChild(awaitExit(first), { startImmediately: true })
          first.kill("SIGKILL")
          yield* Fiber.join(exited)
          yield* startChild(filename, folder, "never")
          // Both the waiting caller and a retry get the receipt.
          assert.strictEqual(yield* Fiber.join(paying), receipt)
          assert.strictEqual(yield* order.call("Pay", { idempotencyKey: key }), receipt)
          assert.strictEqual((yield* order.state)?.status, "paid")
          assert.strictEqual(yield* order.queueLength, 0)
        }).pipe(Effect.provide(store))
        assert.deepStrictEqual(fs.readdirSync(folder).filter((name) => name.startsWith("charged")), [
          `charged ${encodeURIComponent(providerKey)}`
        ])
        assert.strictEqual(fs.readFileSync(path.join(folder, "requests"), "utf8"), `${providerKey}\n${providerKey}\n`)
      }).pipe(Effect.scoped))
  }
})
