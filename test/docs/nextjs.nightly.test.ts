/** Builds and runs the files of the Next.js guide with the real tools, which it installs beside the packed library. */
import { spawn } from "node:child_process"
import { once } from "node:events"
import * as fs from "node:fs"
import * as path from "node:path"
import { assert, beforeAll, expect, it, onTestFinished } from "vitest"
import { runCommand } from "../../scripts/portable.mjs"
import { freePort } from "../support/freePort.ts"
import { temporaryFolder } from "../support/temporary.ts"
import { markdownBlocks, read } from "./documents.ts"
import { makeClone } from "./examples/shell.ts"
import { fileName, write } from "./programs.ts"

const PACKAGES = ["next@16.5.3", "react@19", "react-dom@19", "typescript@6", "@types/react@19", "@types/node@26"]
const NEXT = "node_modules/next/dist/bin/next"

/** What `create-next-app` provides, a page whose job reports the cookies that it can see, and two bundles that swap secrets. */
const OTHER_FILES = {
  "package.json": `{ "type": "module" }`,
  "next.config.mjs": `export default { basePath: "/shop" }`,
  "tsconfig.json":
    `{ "compilerOptions": { "strict": true, "target": "esnext", "moduleResolution": "bundler", "paths": { "@/*": ["./*"] } } }`,
  "app/layout.tsx": "export default ({ children }: any) => <html><body>{children}</body></html>",
  "app/job/page.tsx": `
    import { dgen } from "@/lib/dgen"
    import { Effect, Redacted, Schema } from "effect"
    import { Jobs, Tenant } from "effect-dgen"
    import { cookies } from "next/headers"
    const Probe = Jobs.make("probe", { data: Schema.Redacted(Schema.String) })
    const session = async () => (await cookies()).get("session")?.value
    export default async function Page() {
      const seen = [await session()]
      const look = Effect.promise(async () => void seen.push(await session().catch(() => "nobody")))
      const job = Effect.andThen(Tenant.transact(Probe.add(1, Redacted.make("secret"))), Probe.awaitEnd(1))
      await dgen.run(Effect.provide(Effect.andThen(job, look), Probe.layerWorker(() => look)))
      return <output>{seen.join()}</output>
    }`,
  "lib/safe.ts": `
    import { Effect, Redacted, Schema } from "effect"
    import { DgenServer } from "effect-dgen"
    const Secret = Schema.Redacted(Schema.String)
    export class Safe extends DgenServer.Service<Safe>()("Safe", {
      hosted: true,
      state: Secret,
      messages: { Swap: DgenServer.call({ payload: { secret: Secret }, success: Secret }) }
    }) {}
    export const SafeHost = Safe.layerHost(Safe.behaviour({
      init: Effect.succeed(Redacted.make("nothing")),
      handlers: { Swap: ({ secret }, old) => DgenServer.reply(old, Redacted.make(Redacted.value(secret).toUpperCase())) }
    }))`,
  "lib/swap.ts": `
    import { Redacted } from "effect"
    import { dgen } from "./dgen"
    import { Safe } from "./safe"
    export const swap = async (text: string) =>
      Redacted.value(await dgen.client(Safe, { tuid: [process.env.PORT!] }).call("Swap", { secret: Redacted.make(text) }))`,
  "app/swap-route/route.ts": `
    import { swap } from "@/lib/swap"
    export const GET = async () => new Response(await swap("route"))`,
  "app/swap-page/page.tsx": `
    import { swap } from "@/lib/swap"
    import { connection } from "next/server"
    export default async function Page() {
      await connection()
      return <output>{await swap("page")}</output>
    }`,
  "vite.mjs": `
    import { createServer } from ${JSON.stringify(import.meta.resolve("vite"))}
    const configureServer = (vite) => void vite.middlewares.use("/shop/stock", async (request, response) => {
      const { POST } = await vite.environments.ssr.runner.import("/app/stock/[item]/route.ts")
      const init = { method: "POST", body: request, duplex: "half" }
      response.end(await (await POST(new Request("http://shop", init), { params: { item: request.url } })).text())
    })
    const server = { host: "127.0.0.1", port: Number(process.env.PORT) }
    await (await createServer({ server, resolve: { alias: { "@": process.cwd() } }, plugins: [{ configureServer }] })).listen()`
}

const cwd = temporaryFolder()
const cloneParent = temporaryFolder()
const env = {
  ...process.env,
  NODE_ENV: undefined,
  NODE_OPTIONS: undefined,
  NEXT_TELEMETRY_DISABLED: "1",
  OPERATOR_SESSION: "ada"
}
const PATIENTLY = { timeout: 120_000, interval: 200 }

const run = (folder: string, command: string, ...args: Array<string>) => {
  const { status, stderr, stdout } = runCommand(command, args, { cwd: folder, env, encoding: "utf8" })
  assert.strictEqual(status, 0, `${stdout}${stderr}`)
}

const writeRecipe = () => {
  for (const block of markdownBlocks("docs/how-to/nextjs.md")) write(path.join(cwd, fileName(block)!), block.code)
  const runtime = path.join(cwd, "lib/dgen.ts")
  const withSafe = fs.readFileSync(runtime, "utf8").replace("mergeAll(", "mergeAll(SafeHost, ")
  write(runtime, `import { SafeHost } from "./safe"\n${withSafe}`)
}

beforeAll(() => {
  for (const [name, code] of Object.entries(OTHER_FILES)) write(path.join(cwd, name), code)
  // Packing rewrites `dist` and the documents, which other tests may be using.
  run(makeClone(cloneParent), "npm", "pack", "--pack-destination", cwd)
  const effect = `effect@${JSON.parse(read("node_modules/effect/package.json")).version}`
  run(cwd, "npm", "install", "--prefer-offline", "--no-audit", ...fs.globSync("*.tgz", { cwd }), effect, ...PACKAGES)
}, 600_000)

const serve = async (...args: Array<string>) => {
  const PORT = String(await freePort())
  const child = spawn(process.execPath, args, { cwd, env: { ...env, PORT }, stdio: ["ignore", "ignore", "inherit"] })
  const exited = once(child, "exit")
  onTestFinished(async () => {
    child.kill()
    await exited
  })
  const base = `http://127.0.0.1:${PORT}/shop`
  const get = (url: string) => fetch(new URL(url, base), { headers: { cookie: "session=ada" } })
  const text = async (url: string) => (await get(url)).text()
  const take = async (item: string, count: unknown, headers: Record<string, string> = {}) => {
    const response = await fetch(`${base}/stock/${item}`, { method: "POST", headers, body: JSON.stringify({ count }) })
    return response.ok ? response.json() : response.status
  }
  await expect.poll(() => take("ready", 0), PATIENTLY).toBe(10)
  return { base, get, take, text }
}

/** At most one of the two bundles has built the runtime, so the secrets of the other cross copies of Effect. */
const expectSwappedSecrets = async (text: (url: string) => Promise<string>) => {
  expect(await text("/shop/swap-route")).toBe("nothing")
  for (let round = 0; round < 2; round++) {
    expect(await text("/shop/swap-page")).toContain("<output>ROUTE</output>")
    expect(await text("/shop/swap-route")).toBe("PAGE")
  }
}

it("a production build of the recipe serves routes, pages and the dashboard, and a job sees no request", async () => {
  writeRecipe()
  run(cwd, process.execPath, NEXT, "build")
  expect(fs.existsSync(path.join(cwd, "shop.db"))).toBe(false)
  const { base, get, take, text } = await serve(NEXT, "start", "--hostname", "127.0.0.1")
  expect([await take("apples", 3), await take("apples", 8), await take("apples", "x")]).toEqual([7, 409, 400])
  const key = { "Idempotency-Key": "order-1" }
  expect([await take("pears", 3, key), await take("pears", 3, key)]).toEqual([7, 7])
  expect(await text("/shop")).toContain("<output>7</output>")
  expect(await text("/shop/job")).toContain("<output>ada,nobody,ada</output>")
  await expectSwappedSecrets(text)
  expect((await fetch(`${base}/admin/dgen`)).status).toBe(401)
  const page = await get("/shop/admin/dgen/")
  const script = new URL(/src="(.+?)"/.exec(await page.text())![1]!, page.url)
  expect(await text(script.href)).toBe(read("dist/dashboard/app.js"))
  expect(JSON.parse(await text(new URL("api/about", script).href)).tenant).toEqual(["shop"])
})

it.each([
  ["next dev", [NEXT, "dev", "--hostname", "127.0.0.1"]],
  ["Vite", ["vite.mjs"]]
])("under %s, the recipe runs an edited handler on the stored state", async (tool, args) => {
  writeRecipe()
  const { take, text } = await serve(...args)
  if (tool === "next dev") await expectSwappedSecrets(text)
  expect(await take(tool, 1)).toBe(9)
  const file = path.join(cwd, "lib/stock.ts")
  for (const expected of [109, 209]) {
    write(file, fs.readFileSync(file, "utf8").replace("reply(", "reply(100 + "))
    await expect.poll(() => take(tool, 0), PATIENTLY).toBe(expected)
  }
})
