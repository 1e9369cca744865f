/** Next.js bundles each route on its own, so routes with their own copies of the library share one runtime. */
import { Effect, Layer } from "effect"
import { DgenPromise } from "effect-dgen/promise"
import { DgenTest } from "effect-dgen/testing"
import { build } from "esbuild"
import { createRequire } from "node:module"
import { fileURLToPath } from "node:url"
import { runInThisContext } from "node:vm"
import { expect, it, onTestFinished } from "vitest"
import { Members } from "../../../src/internal/server/host/membership.ts"
import { withAttempt } from "../../../src/internal/store/transaction/service.ts"
import * as own from "./otherBundle.ts"

const bundleCopy = async (): Promise<typeof own> => {
  const { outputFiles } = await build({
    entryPoints: [fileURLToPath(new URL("otherBundle.ts", import.meta.url))],
    bundle: true,
    minify: true,
    platform: "node",
    conditions: ["effect-dgen-source"],
    write: false
  })
  const module = { exports: {} }
  runInThisContext(`(module, require) => {${outputFiles[0]!.text}}`)(module, createRequire(import.meta.url))
  return module.exports as typeof own
}

let loaded: Promise<typeof own> | undefined
const loadCopy = () => loaded ??= bundleCopy()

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
