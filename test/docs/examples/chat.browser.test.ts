/** Runs `examples/chat` as its documentation says, with real processes and a real browser. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { DgenTest } from "effect-dgen/testing"
import { spawn } from "node:child_process"
import { once } from "node:events"
import * as net from "node:net"
import * as path from "node:path"
import { createInterface } from "node:readline"
import type { Page } from "playwright-core"
import { Budget } from "../../../examples/chat/budget.ts"
import { Chat, chat, Llm } from "../../../examples/chat/chat.ts"
import { answer } from "../../../examples/chat/model.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { browse, browserTest, newPage, useBrowser } from "../../tools/dashboard/browser.ts"
import { root } from "../documents.ts"

useBrowser()

const findFreePort = async (): Promise<number> => {
  const server = net.createServer().listen(0, "127.0.0.1")
  await once(server, "listening")
  const { port } = server.address() as net.AddressInfo
  await once(server.close(), "close")
  return port
}

/** Starts the example. `pids` always has the current process id of the API and of the worker. */
const startExample = Effect.acquireRelease(
  browse(async () => {
    const env = { ...process.env, PORT: `${await findFreePort()}`, CHAT_STORE: path.join(temporaryFolder(), "chat.db") }
    const child = spawn(process.execPath, ["examples/chat/main.ts"], {
      cwd: root,
      env,
      stdio: ["ignore", "pipe", "inherit"]
    })
    const pids = new Map<string, number>()
    const url = await new Promise<string>((resolve) =>
      createInterface(child.stdout).on("line", (line) => {
        const [, name, pid] = /^started the (\w+);.* (\d+)$/.exec(line) ?? []
        if (name !== undefined) pids.set(name, Number(pid))
        if (line.startsWith("open ")) resolve(line.slice("open ".length))
      })
    )
    return { child, pids, url }
  }),
  ({ child }) => browse(() => Promise.all([once(child, "exit"), child.kill()]))
)

const waitForText = (page: Page, selector: string, hasText: string | RegExp) =>
  page.locator(selector, { hasText }).waitFor()

browserTest(
  "two tabs of the chat example show every token once, although the worker and the API process are killed",
  Effect.gen(function*() {
    const { pids, url } = yield* startExample
    const [first, second] = [(yield* newPage).page, (yield* newPage).page]
    const prompt = "please book a table"
    yield* browse(async () => {
      await Promise.all([first.goto(url), second.goto(url)])
      await first.getByLabel("Message").fill(prompt)
      await first.getByRole("button", { name: "Send" }).click()
      await waitForText(second, ".token", "3, ")
      for (const pid of pids.values()) process.kill(pid, "SIGKILL")
      assert.notInclude(await second.locator(".token").textContent(), "40.", "the kill came after the last token")

      await waitForText(second, "#approvals", "general")
      await second.getByRole("button", { name: "Approve" }).click()
      for (const page of [first, second]) {
        await waitForText(page, ".notice", "Done")
        await waitForText(page, "#phase", "idle")
        await waitForText(page, "#tokens", `${1_000 - answer(prompt).length}`)
        const transcript = await page.locator("#transcript p").allTextContents()
        assert.deepStrictEqual(transcript, [prompt, answer(prompt).join(""), "Done: book a table"])
      }
      assert.deepStrictEqual(await (await fetch(`${url}/approvals`)).json(), [])
    })
  })
)

it.effect("the chat example returns the reserved tokens when an operator removes the model's job", () =>
  Effect.gen(function*() {
    const conversation = yield* Chat.client({ tuid: ["ada", "general"] })
    const budget = yield* Budget.client({ tuid: ["ada"] })
    yield* conversation.call("Say", { text: "hello" })
    assert.deepStrictEqual(yield* budget.state, { available: 900, reserved: 100 })
    yield* Llm.removeAll()
    yield* DgenTest.awaitIdle()
    assert.deepStrictEqual(yield* budget.state, { available: 1_000, reserved: 0 })
    assert.deepStrictEqual(yield* conversation.state, { phase: "idle" })
  }).pipe(
    Effect.provide(
      Chat.layerHost(chat).pipe(
        Layer.provide(Chat.layerActions({ RunTool: Effect.succeed })),
        Layer.provideMerge(DgenTest.layer())
      )
    )
  ))
