/** Uses the development server of each example from its own origin and from another port, in a browser that has a cookie. */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import { spawn } from "node:child_process"
import { once } from "node:events"
import * as path from "node:path"
import { freePort } from "../../support/freePort.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { until } from "../../support/until.ts"
import { browse, browserTest, newPage, useBrowser } from "../../tools/dashboard/browser.ts"
import { root } from "../documents.ts"

useBrowser()

/** Starts a server, and returns two empty pages: one of its origin, and one on another port. */
const start = Effect.fnUntraced(function*(file: string) {
  const port = yield* Effect.promise(freePort)
  const url = `http://127.0.0.1:${port}`
  const env = { ...process.env, PORT: `${port}`, PROVIDER_URL: url, WEBHOOK_SECRET: "secret", OPENAI_API_KEY: "" }
  const child = spawn(process.execPath, [path.join(root, file)], { cwd: temporaryFolder(), env, stdio: "ignore" })
  const exited = once(child, "exit")
  yield* Effect.addFinalizer(() => browse(() => (child.kill("SIGKILL"), exited)))
  yield* until(browse(() => fetch(url).then(() => true, () => false)), (isReady) => isReady)
  const [{ page: own }, { page: other }] = [yield* newPage, yield* newPage]
  yield* browse(async () => {
    await own.context().addCookies([{ name: "session", value: "ada", url }])
    // Newer versions of Chromium keep a page that no server has sent from loopback. Older ones lack the permission.
    await own.context().grantPermissions(["local-network-access"]).catch(() => {})
    for (const [page, origin] of [[own, url], [other, `http://127.0.0.1:${await freePort()}`]] as const) {
      await page.route("**/empty", (route) => route.fulfill({ contentType: "text/html", body: "<p>" }))
      await page.goto(`${origin}/empty`)
    }
  })
  return { other, own, url }
})

const HTTP_EXAMPLES = [
  ["examples/tickets/server.ts", "/shows/hold/hamlet?user=ada", { seats: [1] }, "/shows/map/hamlet?user=ada"],
  ["examples/starter/dev/start.ts", "/accounts/deposit/ada", { amount: 1 }, "/accounts/balance/ada"]
] as const

for (const [file, message, payload, view] of HTTP_EXAMPLES) {
  browserTest(
    `${file} accepts a message with a cookie only from its own page`,
    Effect.gen(function*() {
      const { other, own, url } = yield* start(file)
      // A body without a content type needs no preflight request.
      const init = `{ method: "POST", mode: "no-cors", credentials: "include", body: new Blob(['${
        JSON.stringify(payload)
      }']) }`
      const send = `fetch("${url}${message}", ${init}).then(({ ok }) => ok)`
      yield* browse(async () => {
        const [response] = await Promise.all([other.waitForResponse(url + message), other.evaluate(send)])
        assert.strictEqual(response.status(), 403)
        assert.strictEqual((await fetch(url + view)).status, 404)
        assert.isTrue(await own.evaluate(send))
      })
    })
  )
}

browserTest(
  "the agent's WebSocket shows a view only to its own page, and closes at a message of more than 1 MB",
  Effect.gen(function*() {
    const { other, own, url } = yield* start("examples/agent/server.ts")
    const request = {
      _tag: "Request",
      id: "1",
      tag: "Organisation.stateChanges",
      payload: { tuid: "acme" },
      headers: []
    }
    const subscribe = (length: number) => `new Promise((resolve) => {
        const socket = new WebSocket("${url}/rpc")
        socket.onopen = () => socket.send('${JSON.stringify(request)}'.padEnd(${length}))
        socket.onmessage = socket.onclose = ({ data }) => resolve(data ?? "closed")
      })`
    yield* browse(async () => {
      assert.include(await other.evaluate<string>(subscribe(0)), "CrossOriginRequest")
      assert.include(await own.evaluate<string>(subscribe(1_000_000)), "Chunk")
      assert.strictEqual(await own.evaluate(subscribe(1_000_001)), "closed")
    })
  })
)
