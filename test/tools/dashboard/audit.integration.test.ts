/** The audit view in Chromium. */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import * as os from "node:os"
import { browse, browserTest, openPage, useBrowser } from "./browser.ts"
import { cast, seedJobs, serveAndSignIn, XSS_PAYLOAD } from "./support.ts"

useBrowser()

browserTest(
  "the audit view shows who has changed what, newest first, and renders the input as text",
  Effect.gen(function*() {
    yield* Effect.andThen(seedJobs(), cast("Add", "", [XSS_PAYLOAD]))
    const { mutate } = yield* serveAndSignIn()
    yield* mutate({ operation: "servers.kill", definition: "Cart", tuid: XSS_PAYLOAD })
    yield* mutate({ operation: "jobs.remove", type: "letters", id: "unknown" })
    yield* mutate({ operation: "jobs.requeueAll", type: "letters" })
    const { consoleMessages, navigate, page } = yield* openPage()
    yield* navigate("audit")
    yield* browse(() => page.getByText("servers.kill").waitFor())
    const [requeue, remove, kill] = yield* browse(() => page.locator("tbody tr").allTextContents())
    assert.match(requeue!, /jobs.requeueAll.*"letters".*succeeded.*1 changed/)
    assert.include(requeue, os.userInfo().username)
    assert.match(remove!, /redacted.*failed.*JobNotFound/)
    assert.include(kill, "<script>")
    assert.isEmpty(consoleMessages)
  })
)
