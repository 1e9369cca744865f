/** The dashboard's lookup of an index key, in a browser. */
import { assert } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { Current } from "../../server/features/indexes/users.ts"
import { browse, browserTest, openPage, useBrowser } from "./browser.ts"

useBrowser()

browserTest(
  "the page of the indexes lists the servers of a key in pages, and puts the key in no URL",
  Effect.gen(function*() {
    yield* Layer.build(Current.layer())
    for (let number = 10; number < 38; number++) {
      yield* (yield* Current.client(`user-${number}`)).call("SetTags", [["pastDue", 2]])
    }
    const { consoleMessages, navigate, page, requestedUrls } = yield* openPage({ readOnly: true })
    yield* navigate("indexes")
    yield* browse(async () => {
      const lookUp = async (key: string) => {
        await page.getByLabel("Key or its first elements").fill(key)
        await page.getByRole("button", { name: "Find servers" }).click()
      }
      await page.getByRole("combobox").selectOption({ label: "User tags, version 1" })
      await lookUp(`["pastDue", 2]`)
      await page.getByRole("link", { name: "user-10" }).waitFor()
      await page.getByRole("button", { name: "Next page" }).click()
      await page.getByRole("link", { name: "user-37" }).waitFor()
      await lookUp("past")
      await page.getByText("No key begins with these elements").waitFor()
      await lookUp("pastDue")
      await page.getByRole("link", { name: "user-10" }).waitFor()
    })
    assert.notInclude([page.url(), ...requestedUrls].join(), "pastDue")
    assert.isEmpty(consoleMessages)
  })
)
