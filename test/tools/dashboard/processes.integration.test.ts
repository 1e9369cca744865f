/** Tests the page that lists the processes, in a browser. */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import { VERSION } from "../../../src/internal/base/platform/version.ts"
import { registerProcess } from "../admin/otherProcess.ts"
import { browse, browserTest, openPage, useBrowser } from "./browser.ts"

useBrowser()

browserTest(
  "the page shows the version of each process, and says when versions differ",
  Effect.gen(function*() {
    yield* registerProcess(1, 0, { version: VERSION })
    const { navigate, page } = yield* openPage()
    const warning = page.getByText("different versions of effect-dgen")
    yield* navigate("processes")
    yield* browse(() => page.getByRole("region", { name: "other:1" }).getByText(`effect-dgen ${VERSION}`).waitFor())
    assert.strictEqual(yield* browse(() => warning.count()), 0)

    yield* registerProcess(2)
    yield* browse(() => page.getByRole("region", { name: "other:2" }).getByText("effect-dgen 0.1 ").waitFor())
    assert.include(yield* browse(() => warning.innerText()), `0.1, ${VERSION}.`)
  })
)
