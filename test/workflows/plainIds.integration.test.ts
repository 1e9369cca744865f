/** Runs the checks for ids and for loops in minified bundles, beside a second copy of the library, and with frozen intrinsics. */
import { build } from "esbuild"
import { execFile } from "node:child_process"
import * as path from "node:path"
import { promisify } from "node:util"
import { expect, it } from "vitest"
import { root } from "../docs/documents.ts"
import { write } from "../docs/programs.ts"
import { temporaryFolder } from "../support/temporary.ts"

/** Its function `run` returns how each execution ends in strict mode. */
const APPLICATION = `
  import { Cause, Effect, Layer } from "effect"
  import { SecureRandom } from "effect/crypto"
  import { Activity, DurableDeferred, Workflow } from "effect/workflow"
  import { DgenWorkflow } from "effect-dgen"
  import { DgenTest } from "effect-dgen/testing"
  import { randomUUID } from "node:crypto"

  const step = (name, run = () => {}) => Activity.make({ name, execute: Effect.asVoid(Effect.sync(run)) })
  const Approval = DurableDeferred.make("approval")
  const approve = Effect.flatMap(DurableDeferred.token(Approval), (token) => DurableDeferred.succeed(Approval, { token }))
  const round = (n) => Effect.andThen(Effect.timeout(DurableDeferred.await(Approval), "1 day"), step("pay " + n))
  const kept = { randomUUID }
  const bodies = {
    kept: () => step(kept.randomUUID()),
    secure: () => Effect.flatMap(SecureRandom.make((size) => new Uint8Array(size)).ulid, step),
    imported: () => step(randomUUID()),
    global: () => step(crypto.randomUUID()),
    activity: () => step("id", () => [randomUUID(), crypto.randomUUID()]),
    loop: () => Effect.andThen(approve, Effect.forEach([1, 2], round, { discard: true }))
  }
  const execute = ([name, body]) => {
    const Flow = Workflow.make(name, { payload: {}, idempotencyKey: () => "" })
    const layer = Flow.toLayer(body).pipe(Layer.provideMerge(DgenWorkflow.layer()), Layer.provide(DgenTest.layer()))
    const onFailure = (cause) => /calls (crypto.randomUUID|SecureRandom.ulid)|awaits the deferred/.exec(Cause.pretty(cause))?.[0]
    return Effect.matchCause(Effect.provide(Flow.execute({}), layer), { onFailure, onSuccess: () => "succeeded" })
  }
  export const run = () => Effect.runPromise(Effect.forEach(Object.entries(bodies), execute))`

const folder = temporaryFolder()

/** Runs two copies of the bundled application in one process, one after the other. */
const runCopies = async (format: "esm" | "cjs", ...flags: ReadonlyArray<string>): Promise<unknown> => {
  const { outputFiles } = await build({
    stdin: { contents: APPLICATION, resolveDir: root },
    bundle: true,
    minify: true,
    format,
    platform: "node",
    conditions: ["effect-dgen-source"],
    logLevel: "error",
    write: false
  })
  const copies = ["a", "b"].map((name) => `./${name}.${format === "esm" ? "mjs" : "cjs"}`)
  for (const copy of copies) write(path.join(folder, copy), outputFiles[0]!.text)
  const main = path.join(folder, "main.mjs")
  write(
    main,
    `const [a, b] = await Promise.all(${JSON.stringify(copies)}.map((copy) => import(copy)))
    const results = [await (a.default ?? a).run(), await (b.default ?? b).run()]
    process.stdout.write("\\n" + JSON.stringify(results))`
  )
  // The preloaded module of the tests replaces `Math.random`, which can be frozen here.
  const env = { ...process.env, NODE_OPTIONS: "" }
  const { stdout } = await promisify(execFile)(process.execPath, [...flags, "--no-warnings", main], { env })
  return JSON.parse(stdout.split("\n").at(-1)!)
}

const UUID = "calls crypto.randomUUID"

const NOTICED = [UUID, "calls SecureRandom.ulid", UUID, UUID, "succeeded", "awaits the deferred"]

it.each(["esm", "cjs"] as const)("both copies of a minified %s bundle notice ids and loops", async (format) => {
  expect(await runCopies(format)).toEqual([NOTICED, NOTICED])
}, 120_000)

it("workflows run with frozen intrinsics, where an id may go unnoticed", async () => {
  const id = expect.stringMatching(/^(calls crypto.randomUUID|succeeded)$/)
  const results = NOTICED.map((each) => each === UUID ? id : each)
  expect(await runCopies("esm", "--frozen-intrinsics")).toEqual([results, results])
}, 120_000)
