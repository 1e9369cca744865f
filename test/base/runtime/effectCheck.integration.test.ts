/** Builds a tenant layer in minified bundles, some of which contain an Effect whose private parts have changed. */
import { build } from "esbuild"
import { execFileSync } from "node:child_process"
import * as path from "node:path"
import { expect, it } from "vitest"
import { read, root } from "../../docs/documents.ts"
import { write } from "../../docs/programs.ts"
import { temporaryFolder } from "../../support/temporary.ts"

const PROGRAM = `
  import { Effect, Layer } from "effect"
  import * as MemoryBackend from "effect-dgen/MemoryBackend"
  import * as Tenant from "effect-dgen/Tenant"
  const open = Effect.provide(Effect.succeed("opened"), Layer.provide(Tenant.layer(["a"]), MemoryBackend.layer))
  const attempt = Effect.catch(open, (error) => Effect.succeed(error.message))
  Effect.runPromise(Effect.all([attempt, attempt])).then((results) => process.stdout.write(JSON.stringify(results)))`

const bundle = build({
  stdin: { contents: PROGRAM, resolveDir: root },
  bundle: true,
  minify: true,
  platform: "node",
  conditions: ["effect-dgen-source"],
  write: false
}).then(({ outputFiles }) => outputFiles[0]!.text)

const folder = temporaryFolder()

/** Returns the results of two tenant layers in one process. */
const run = (code: string, flags: ReadonlyArray<string> = []): ReadonlyArray<string> => {
  const file = path.join(folder, "program.cjs")
  write(file, code)
  // The preloaded module of the tests replaces `Math.random`, which can be frozen here.
  const env = { ...process.env, NODE_OPTIONS: "" }
  return JSON.parse(execFileSync(process.execPath, [...flags, "--no-warnings", file], { env, encoding: "utf8" }))
}

it("the check of Effect passes in a minified bundle with frozen intrinsics", async () => {
  expect(run(await bundle, ["--frozen-intrinsics"])).toEqual(["opened", "opened"])
})

it.each([
  ["refuse a promise in a handler", /op:"Async"/, `op:"Callback"`],
  ["tell a handler's own waits from others", /this\.blockedOn=/g, "this.waitsFor="],
  ["count the fibers of a handler", /this\.supervisor\?\.onEnd\(/, "this.observer?.onEnd("],
  ["see that a fiber is interrupted", /this\._interruptedCause\b/g, "this._interruption"],
  ["recognize Redacted fields", /id:"effect\/schema\/Redacted"/g, `id:"effect/Redacted"`],
  ["see that a compensation has failed", /\.finalizers\?\.forEach\(/, ".closers?.forEach("],
  ["see that a compensation has failed", /\.finalizer&&=/, ".closer&&="],
  ["see that withCompensation was cut off", /\._stack\?\?\[\]/, "._frames??[]"]
])("every tenant layer fails, and names both versions, if the library cannot %s", async (ability, part, changed) => {
  expect(await bundle).toMatch(part)
  const [first, second] = run((await bundle).replace(part, changed))
  expect(first).toContain(ability)
  expect(first).toContain(`the installed effect ${JSON.parse(read("node_modules/effect/package.json")).version}.`)
  expect(first).toContain(`It supports effect ${JSON.parse(read("package.json")).peerDependencies.effect}.`)
  expect(second).toBe(first)
})
