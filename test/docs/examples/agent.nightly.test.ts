/** Runs `examples/agent` as its guide says, with two processes and a real browser. */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import { spawn, spawnSync } from "node:child_process"
import { once } from "node:events"
import * as path from "node:path"
import { createInterface } from "node:readline"
import type { Page } from "playwright-core"
import { vi } from "vitest"
import { temporaryDatabase } from "../../backend/postgres/sharedServer.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { browse, browserTest, newPage, useBrowser } from "../../tools/dashboard/browser.ts"
import { root } from "../documents.ts"

useBrowser()

const database = temporaryDatabase()

const TAKEOVER_MILLIS = 10_000

/** A whole answer of the scripted model has one note number and five sentences. */
const WHOLE_ANSWER = /^Note \w+:( [^.:]+\.){5}$/

const startExample = Effect.fnUntraced(function*(store: string) {
  const env = { ...process.env, PORT: "0", AGENT_STORE: store, OPENAI_API_KEY: "" }
  const main = spawn(process.execPath, ["examples/agent/main.ts"], {
    cwd: root,
    env,
    detached: true,
    stdio: ["ignore", "pipe", "inherit"]
  })
  yield* Effect.addFinalizer(() => browse(() => Promise.all([once(main, "exit"), process.kill(-main.pid!, "SIGKILL")])))
  const lines: Array<string> = []
  createInterface(main.stdout).on("line", (line) => lines.push(line))
  /** Returns the process id of each line that reports `what`. */
  const pids = (what: string) => lines.filter((line) => line.includes(what)).map((line) => Number(line.split(" ")[1]))
  const untilReported = (what: string, count: number) => vi.waitUntil(() => pids(what).length >= count, 200_000)
  yield* browse(() => untilReported("serves", 2))
  return { pids, untilReported, url: /serves (.*?);/.exec(lines.join())![1]! }
})

const button = (page: Page, name: string) => page.getByRole("button", { name, exact: true })

const ask = async (page: Page, text: string) => {
  await page.getByLabel("Message").fill(text)
  await button(page, "Send").click()
}

/** Waits for a draft other than the one that began with `earlier`, and returns its start. */
const untilDraft = async (page: Page, earlier = "none", options?: { timeout: number }) =>
  (await page.locator(".draft", { hasText: /^Note \w+: \w+/, hasNotText: earlier }).textContent(options))!.slice(0, 14)

const finalTranscript = async (page: Page, length: number) => {
  await page.locator("article p").nth(length - 1).waitFor()
  await button(page, "Send").waitFor()
  const texts = await page.locator("article p, .draft").allTextContents()
  assert.lengthOf(texts, length)
  return texts
}

// A process that is frozen in a commit holds SQLite's write lock, so this test needs PostgreSQL.
browserTest(
  "the agent's answer goes on after a reload, a kill and a freeze, and its transcript stays clean",
  Effect.gen(function*() {
    const { pids, untilReported, url } = yield* startExample(database.url)
    const [{ page }, { page: other }] = [yield* newPage, yield* newPage]
    yield* browse(async () => {
      await page.goto(`${url}#acme/test`)
      await ask(page, "reload")
      const starts = [await untilDraft(page)]
      await page.reload()
      assert.strictEqual(await untilDraft(page), starts[0])
      await finalTranscript(page, 2)

      await ask(page, "kill")
      const killed = await untilDraft(page)
      process.kill(pids("answering").at(-1)!, "SIGKILL")
      starts.push(await untilDraft(page, killed, { timeout: TAKEOVER_MILLIS }))
      await finalTranscript(page, 4)
      await untilReported("serves", 3)

      await ask(page, "freeze")
      // Each process is frozen once, so one of them is the one that serves the page.
      let draft = await untilDraft(page)
      for (let freezes = 0; freezes < 2; freezes++) {
        const pid = pids("answering").at(-1)!
        process.kill(pid, "SIGSTOP")
        draft = await untilDraft(page, draft, { timeout: TAKEOVER_MILLIS })
        process.kill(pid, "SIGCONT")
      }
      starts.push(draft)

      const transcript = await finalTranscript(page, 6)
      for (const [index, question] of ["reload", "kill", "freeze"].entries()) {
        assert.strictEqual(transcript[2 * index], question)
        assert.match(transcript[2 * index + 1]!, WHOLE_ANSWER)
        assert.include(transcript[2 * index + 1], starts[index])
      }
      await other.goto(page.url())
      assert.deepStrictEqual(await finalTranscript(other, 6), transcript)
    })
  })
)

browserTest(
  "the agent's page compiles, and its Stop button lets a payment in progress happen once",
  Effect.gen(function*() {
    const { pids, untilReported, url } = yield* startExample(path.join(temporaryFolder(), "agent.db"))
    const { consoleMessages, page } = yield* newPage
    yield* browse(async () => {
      await page.goto(url)
      await ask(page, "Pay $12.50 to Ada")
      await button(page, "Approve").click()
      await untilReported("paying 1250 cents to Ada", 1)
      await button(page, "Stop").click()
      assert.strictEqual((await finalTranscript(page, 3))[2], "Stopped.")
      assert.deepStrictEqual(await page.locator(".payment .badge").allTextContents(), ["paid"])
    })
    assert.lengthOf(pids("paying"), 1)
    assert.deepStrictEqual(consoleMessages, [])
    const compiler = spawnSync(process.execPath, ["node_modules/typescript/bin/tsc", "-b", "examples/agent/page"], {
      cwd: root
    })
    assert.strictEqual(compiler.status, 0, String(compiler.stdout))
  })
)
