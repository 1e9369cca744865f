/**
 * Tests streams in a real browser, behind Effect's compression and behind nginx. Each step waits for one small element, so a
 * test hangs if anything holds elements back.
 */
import { assert, describe, it } from "@effect/vitest"
import { Effect } from "effect"
import { inChromium, startBrowser } from "../../support/chromium.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { NIGHTLY } from "../../support/tier.ts"
import { until } from "../../support/until.ts"
import { isNginxInstalled, startNginx } from "./nginx.ts"
import { startRooms } from "./roomsProcess.ts"

/** Records what a view, a log from its end, and a streaming procedure deliver. */
const SUBSCRIBE = `{
  window.seen = { view: [], log: [], rpc: "", opened: 0 }
  for (const [name, path] of [["view", "/text/a/changes"], ["log", "/events/a?from=end"]]) {
    const source = new EventSource(path)
    source.onopen = () => seen.opened++
    source.onmessage = ({ data }) => seen[name].push(JSON.parse(data))
  }
  const request = { _tag: "Request", id: "1", tag: "Room.textChanges", payload: { tuid: "b" }, headers: [] }
  fetch("/rpc", { method: "POST", body: JSON.stringify(request) + "\\n" }).then(async ({ body }) => {
    for await (const text of body.pipeThrough(new TextDecoderStream())) seen.rpc += text
  })
  undefined
}`

interface Seen {
  readonly view: ReadonlyArray<string>
  readonly log: ReadonlyArray<string>
  readonly rpc: string
  readonly opened: number
}

const PROXIES = {
  "Effect's compression": undefined,
  "nginx": "",
  "nginx with gzip": "gzip on; gzip_types *; gzip_proxied any; gzip_min_length 0;"
}

describe("streams in a browser", () =>
  inChromium("streams in Chromium", () => {
    for (const [name, directives] of Object.entries(PROXIES)) {
      const isSkipped = directives !== undefined && !isNginxInstalled
      const folder = temporaryFolder()
      const live = isSkipped ? it.live.skip : it.live
      const note = isSkipped ? " (nginx is not installed)" : ""
      // The last set-up includes the other two.
      const tier = name === "nginx with gzip" ? {} : NIGHTLY
      live(
        `a browser behind ${name} receives each element at once, and resumes without a gap${note}`,
        () =>
          Effect.gen(function*() {
            const { post, url } = yield* startRooms()
            const origin = directives === undefined ? url : yield* startNginx(folder, url, directives)
            const browser = yield* Effect.acquireRelease(
              Effect.promise(startBrowser),
              (browser) => Effect.promise(() => browser.close())
            )
            const tab = yield* Effect.promise(() => browser.newPage())
            const seen = Effect.promise(() => tab.evaluate<Seen>("seen"))
            yield* post("/say/a/old/0")
            yield* Effect.promise(() => tab.goto(origin).then(() => tab.evaluate(SUBSCRIBE)))
            yield* until(seen, ({ opened, rpc, view }) => opened === 2 && view.length === 1 && rpc.includes("null"))

            yield* Effect.forEach(["/end/a", "/say/a/missed/0"], post)
            yield* until(seen, ({ log, view }) => log.length === 1 && view.length === 2)
            yield* Effect.forEach(["/say/a/live/0", "/say/b/live/0"], post)
            yield* until(seen, ({ log, rpc, view }) => log.length === 2 && view.length === 3 && rpc.includes("live"))

            yield* Effect.forEach(["/end/a", "/say/a/last/0"], post)
            const { log, opened, view } = yield* until(seen, ({ log, view }) => log.length >= 3 && view.length >= 4)
            assert.deepStrictEqual(
              { log, opened, view },
              { log: ["missed", "live", "last"], opened: 6, view: ["old", "missed", "live", "last"] }
            )
          }),
        tier
      )
    }
  }))
