/** Next.js bundles each route on its own, so routes with their own copies of the library share one runtime. */
import { Effect, Layer, Schema } from "effect"
import { Dashboard, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { DgenPromise } from "effect-dgen/promise"
import { DgenTest } from "effect-dgen/testing"
import { HttpRouter } from "effect/http"
import { DurableDeferred } from "effect/workflow"
import { build } from "esbuild"
import { randomUUID } from "node:crypto"
import { createRequire } from "node:module"
import { fileURLToPath } from "node:url"
import { runInNewContext, runInThisContext } from "node:vm"
import { Client } from "pg"
import { expect, it, onTestFinished } from "vitest"
import { hasSecret } from "../../../src/internal/base/redaction/deriveMask.ts"
import { Members } from "../../../src/internal/server/hosting/membership.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import * as Postgres from "../../backend/postgres/support.ts"
import { read } from "../../docs/documents.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import * as own from "./otherBundle.ts"

const bundle = async (): Promise<string> => {
  const { outputFiles } = await build({
    entryPoints: [fileURLToPath(new URL("otherBundle.ts", import.meta.url))],
    bundle: true,
    minify: true,
    platform: "node",
    conditions: ["effect-dgen-source"],
    external: ["pg"],
    write: false
  })
  return `(module, require) => {${outputFiles[0]!.text}}`
}

let code: Promise<string> | undefined

const loadCopy = async (evaluate: (code: string) => any = runInThisContext) => {
  const module = { exports: {} }
  evaluate(await (code ??= bundle()))(module, createRequire(import.meta.url))
  return module.exports as typeof own
}

const start = async <R, E>(layer: Layer.Layer<R, E, Tenant.Tenant>) => {
  const store = Layer.provide(Tenant.layer([randomUUID()]), Postgres.layer)
  const dgen = await DgenPromise.make<any, unknown>(Layer.provideMerge(layer, store) as never)
  onTestFinished(dgen.dispose)
  return { dgen, copy: await loadCopy() }
}

it("a minified copy of the library uses the runtime of another, and both give an error the same status", async () => {
  const copy = await loadCopy()
  const dgen = await DgenPromise.make(Layer.provideMerge(own.StockHost, DgenTest.layer()))
  onTestFinished(dgen.dispose)
  const statuses = (promise: Promise<unknown>) =>
    promise.then(() => [], (error) => [DgenPromise.httpStatus(error), copy.DgenPromise.httpStatus(error)])
  const stock = dgen.client(copy.Stock, { tuid: ["a"] })
  expect(await stock.call("Take")).toBe(0)
  expect(await statuses(stock.call("Take"))).toEqual([410, 410])
  await dgen.jobs(copy.Emails).add(1, "ada")
  expect(await statuses(dgen.jobs(copy.Emails).add(1, "ada"))).toEqual([409, 409])
  expect(await statuses(stock.state({ signal: "x" as never }))).toEqual([500, 500])
  await dgen.dispose()
  expect(await statuses(stock.state())).toEqual([503, 503])
}, 60_000)

it("a copy of another version is refused when it loads, and the loaded version goes on working", async () => {
  const { version } = JSON.parse(read("package.json"))
  await expect(loadCopy((code) => runInThisContext(code.replaceAll(`"${version}"`, `"99.0.0"`)))).rejects
    .toThrow(`effect-dgen 99.0.0 cannot be loaded, because this process has already loaded effect-dgen ${version}.`)
  const dgen = await DgenPromise.make(Layer.provideMerge(own.StockHost, DgenTest.layer()))
  onTestFinished(dgen.dispose)
  expect(await dgen.client((await loadCopy()).Stock, { tuid: ["a"] }).call("Take")).toBe(0)
}, 60_000)

it("the hosts of two copies of the library share the membership row of their tenant layer", async () => {
  const hosts = Layer.merge(own.StockHost, (await loadCopy()).ShelfHost)
  const dgen = await DgenPromise.make(Layer.provideMerge(hosts, DgenTest.layer()))
  onTestFinished(dgen.dispose)
  const readNames = withAttempt((tx) =>
    Effect.map(
      Members.in(tx.prefix, []).range(tx, { limit: 10 }),
      (rows) => rows.map((row) => row.value?.names.toSorted())
    )
  )
  expect(await dgen.transact(readNames)).toEqual([["Shelf", "Stock"]])
}, 60_000)

it("transactWith of another copy commits with the caller's transaction, and its job can be awaited", async () => {
  const { copy, dgen } = await start(own.Emails.layerWorker(() => Effect.void))
  const client = new Client(Postgres.server.url)
  await client.connect()
  onTestFinished(() => client.end())
  await client.query("BEGIN")
  await dgen.run(copy.PostgresBackend.transactWith(client, copy.Emails.add(1, "ada")))
  await client.query("COMMIT")
  await dgen.run(copy.Tenant.runUntilIdle())
  expect(await dgen.jobs(copy.Emails).counts()).toMatchObject({ finished: 1 })
  expect((await dgen.jobs(copy.Emails).awaitEnd(1)).state).toBe("finished")
})

it("a guest answers the calls of another copy, and each side has its own classes and can read the secrets", async () => {
  const { copy, dgen } = await start(own.Vault.layerInline(own.vault))
  // A guest creates only the servers whose manifest a host has published.
  await dgen.run(Effect.scoped(Layer.build(own.Vault.layerHost(own.vault))))
  const tuid = [new copy.Tuple.Uuid(new Uint8Array(16))]
  for (const { Entry, Redacted, Vault } of [copy, own]) {
    const reply = await dgen.client(Vault, { tuid }).call("Echo", new Entry({ secret: Redacted.make("a") }))
    expect(reply).toBeInstanceOf(Entry)
    expect(Redacted.value(reply.secret)).toBe("a true")
  }
})

it("another copy executes a workflow with a secret", async () => {
  const workflow = own.Unlock.toLayer(({ secret }) => Effect.succeed(secret))
  const { copy, dgen } = await start(Layer.provideMerge(workflow, DgenWorkflow.layer()))
  expect(copy.Redacted.value(await dgen.workflow(copy.Unlock).execute({ secret: copy.Redacted.make("a") }))).toBe("a")
})

const first = async <A>(values: AsyncIterable<A>): Promise<A> => {
  for await (const value of values) return value
  throw new Error("the stream has ended")
}

it("each copy gets its own secrets in the replies, errors, states and events of one host", async () => {
  const { copy, dgen } = await start(own.Safe.layerHost(own.safe))
  const address = { tuid: ["a"] }
  const sides = [copy, own]
  // Both copies subscribe at once, so that they share the tenant layer's cache of the log.
  const events = sides.map(({ Safe }) => first(dgen.client(Safe, address).events()))
  let previous = "first"
  for (const [index, { Redacted, Safe, safe }] of [...sides, ...sides].entries()) {
    const client = dgen.client(Safe, address)
    const payload = { secret: Redacted.make(`call ${index}`) }
    expect(Redacted.value(await client.call("Swap", payload))).toBe(previous)
    expect(await client.call("Swap", payload).catch(({ secret }) => Redacted.value(secret))).toBe(`call ${index}`)
    previous = `callTx ${index}`
    const swapped = await dgen.transact(safe.callTx("Swap", { secret: Redacted.make(previous) }, address))
    expect(Redacted.value(swapped)).toBe(`call ${index}`)
    expect(Redacted.value((await client.state())!.secret)).toBe(previous)
    expect(Redacted.value((await first(client.changes()) as any).secret)).toBe(previous)
  }
  for (const [index, { Redacted }] of sides.entries()) {
    expect(Redacted.value((await events[index]!).event)).toBe("call 0")
  }
})

it("a worker reads the secret of a job that another copy has added, and that copy reads the result", async () => {
  const seen: Array<string> = []
  const worker = own.Letters.layerWorker(({ data }) =>
    Effect.sync(() => void seen.push(own.Redacted.value(data.secret)))
  )
  const { copy, dgen } = await start(worker)
  const letters = dgen.jobs(copy.Letters)
  await letters.add(1, new copy.Entry({ secret: copy.Redacted.make("a") }))
  const { data } = await letters.awaitEnd(1) as any
  expect([...seen, copy.Redacted.value(data.secret)]).toEqual(["a", "a"])
})

it("another copy completes a deferred with a secret", async () => {
  const workflow = own.Unlock.toLayer(() => DurableDeferred.await(own.Approval))
  const { copy, dgen } = await start(Layer.provideMerge(workflow, DgenWorkflow.layer()))
  const unlock = dgen.workflow(copy.Unlock)
  const payload = { secret: copy.Redacted.make("a") }
  await unlock.succeed(copy.Approval, { executionId: await unlock.start(payload), value: copy.Redacted.make("b") })
  expect(copy.Redacted.value(await unlock.execute(payload))).toBe("b")
})

it("a secret that reaches the schema or the layer of another copy gets an error with the remedy", async () => {
  const { copy, dgen } = await start(Layer.merge(own.Safe.layerHost(own.safe), DgenWorkflow.layer()))
  const secret = copy.Redacted.make("hunter2")
  const remedy = expect.stringMatching(/another copy of Effect.*Make it in the bundle/)
  const safe = dgen.client(own.Safe, { tuid: ["a"] })
  await expect(safe.call("Swap", { secret })).rejects
    .toMatchObject({ _tag: "InvalidPayload", tag: "Swap", field: "secret", problem: remedy })
  const Notes = Jobs.make("notes", { data: Schema.Array(Schema.Redacted(Schema.String)) })
  await expect(dgen.jobs(Notes).add(1, [secret])).rejects.toMatchObject({ _tag: "InvalidData", message: remedy })
  await expect(dgen.workflow(own.Unlock).start({ secret })).rejects.toThrow(/"Unlock".* at "secret".*another copy/)
  await expect(dgen.workflow(copy.PerSecret).start({ secret })).rejects.toThrow(/concurrencyKey.*Redacted\.value/)
  await expect(Effect.runPromise(Effect.scoped(Layer.build(own.PostgresBackend.layer({ url: secret }))))).rejects
    .toMatchObject({ reason: { _tag: "InvalidArgument", message: remedy } })
  const dashboard = Dashboard.layer({ authorize: () => Effect.succeed(true), cursorSecret: secret })
  await expect(dgen.run(Effect.scoped(HttpRouter.toHttpEffect(dashboard)))).rejects.toMatchObject({ message: remedy })
})

it("a schema of another copy that looks inside a Redacted value counts as secret", async () => {
  expect(hasSecret((await loadCopy()).Token)).toBe(true)
})

it("concurrent transactions that mix two copies apply each call and each event once", async () => {
  const { copy, dgen } = await start(own.Vault.layerHost(own.vault))
  const address = { tuid: ["hot"] }
  const all = Array.from({ length: 60 }, (_, index) => index + 1)
  const counts = await Promise.all(
    all.slice(0, 20).map((index) => {
      const [a, b] = index % 2 === 0 ? [own, copy] : [copy, own]
      return dgen.run(a.Tenant.transact(Effect.forEach([b, a, b], ({ vault }) => vault.callTx("Add", null, address))))
    })
  )
  expect(counts.flat().toSorted((a, b) => a - b)).toEqual(all)
  for (const { Vault } of [own, copy]) {
    const events = []
    for await (const { event } of dgen.client(Vault, address).events()) if (events.push(event) === all.length) break
    expect(events).toEqual(all)
  }
})

const folder = temporaryFolder()

it("a copy in a vm context, as in Jest, runs on SQLite and accepts the values of the outer realm", async () => {
  const builtIn = new Set(runInNewContext("Object.getOwnPropertyNames(globalThis)"))
  const names = Object.getOwnPropertyNames(globalThis).filter((name) => !builtIn.has(name))
  const globals = Object.fromEntries(names.map((name) => [name, Reflect.get(globalThis, name)]))
  const copy = await loadCopy((code) => runInNewContext(code, globals))
  const dgen = await copy.DgenPromise.make(
    copy.Vault.layerHost(copy.vault).pipe(
      copy.Layer.provideMerge(copy.Tenant.layer(["realm"])),
      copy.Layer.provide(copy.SqliteBackend.layer({ filename: `${folder}/realm.db` }))
    )
  )
  onTestFinished(dgen.dispose)
  const vault = dgen.client(copy.Vault, { tuid: [Buffer.from("a")] })
  const add = () => vault.call("Add", { items: [{ id: 1 }] }, { idempotencyKey: "once" })
  expect([await add(), await add(), await vault.state()]).toEqual([1, 1, 1])
})
