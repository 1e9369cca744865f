/** Runs the commands of the checkout example. None of these runs sends a request to Stripe. */
import { Effect, Layer, Logger, Stream } from "effect"
import { Admin, SqliteBackend, Tenant } from "effect-dgen"
import { execFile, spawn } from "node:child_process"
import { once } from "node:events"
import * as path from "node:path"
import { assert, it, onTestFinished } from "vitest"
import { WEBHOOK_SECRET, webhookRequest } from "../../../../examples/checkout/fakeStripe.ts"
import { clientSecret } from "../../../../examples/checkout/payment/pay.ts"
import { Order } from "../../../../examples/checkout/shop.ts"
import { freePort } from "../../../support/freePort.ts"
import { temporaryFolder } from "../../../support/temporary.ts"
import { markdownBlocks, root } from "../../documents.ts"
import { ORDER, Shop } from "./shop.ts"

const MAIN = path.join(root, "examples", "checkout", "main.ts")

const makeEnv = (overrides: object = {}) => ({
  ...process.env,
  CHECKOUT_STORE: path.join(temporaryFolder(), "checkout.db"),
  STRIPE_SECRET_KEY: "sk_test_fake",
  STRIPE_WEBHOOK_SECRET: WEBHOOK_SECRET,
  ...overrides
})

const run = (args: ReadonlyArray<string>, env = makeEnv()) =>
  new Promise<{ code: unknown; stdout: string }>((resolve) =>
    execFile(process.execPath, [MAIN, ...args], { env }, (error, stdout) => resolve({ code: error?.code ?? 0, stdout }))
  )

it("the checkout example prints the documented orders", async () => {
  const { code } = markdownBlocks("examples/README.md").find(({ info }) => info === "checkout")!
  const result = await run([])
  assert.deepStrictEqual([result.code, result.stdout.trimEnd()], [0, code.trimEnd()])
})

it.each(["STRIPE_SECRET_KEY", "STRIPE_WEBHOOK_SECRET"])("the shop does not start without %s", async (name) => {
  const { code, stdout } = await run(["serve"], makeEnv({ PORT: `${await freePort()}`, [name]: undefined }))
  assert.strictEqual(code, 1)
  assert.include(stdout, name)
})

it("the served webhook checks the signature and the size, and passes an alert on", async () => {
  const port = await freePort()
  const child = spawn(process.execPath, [MAIN, "serve"], { env: makeEnv({ PORT: `${port}` }) })
  onTestFinished(() => void child.kill("SIGKILL"))
  let output = ""
  child.stdout.on("data", (chunk) => output += chunk)
  const untilOutput = async (text: string) => {
    while (!output.includes(text)) await once(child.stdout, "data")
  }
  const post = async (request: Request) => {
    const init = { method: "POST", headers: request.headers, body: await request.text() }
    return fetch(`http://127.0.0.1:${port}/webhook`, init).then(({ status }) => status, () => "closed")
  }
  await untilOutput("Listening")

  const event = { type: "refund.failed", data: { object: { id: "re_1", payment_intent: "pi_1" } } }
  assert.strictEqual(await post(webhookRequest(event, "whsec_guessed")), 400)
  assert.notStrictEqual(await post(webhookRequest({ ...event, padding: "x".repeat(2_000_000) })), 204)
  assert.strictEqual(await post(webhookRequest(event)), 204)
  await untilOutput("ALERT: Stripe reports refund.failed for the payment pi_1")
})

it("the command close refunds an order whose execution was removed, and refuses an unknown or a running one", () => {
  const env = makeEnv()
  const shop = new Shop()
  const assertClose = (code: number, text: string) =>
    Effect.map(Effect.promise(() => run(["close", ORDER], env)), (result) => {
      assert.include(result.stdout, text)
      assert.strictEqual(result.code, code)
    })
  const refunded = Promise.withResolvers<void>()
  const worker = shop.workerProcess(() => shop.requests.includes("refund") && refunded.resolve())
  const store = SqliteBackend.layer({ filename: env.CHECKOUT_STORE })
  return Effect.gen(function*() {
    yield* assertClose(1, "There is no order")
    const order = yield* Order.client({ tuid: [ORDER] })
    yield* order.call("Place", { user: "ada" }, { timeout: "1 minute" })
    shop.stripe.confirm((yield* clientSecret(ORDER))!, "card")
    yield* assertClose(1, "has not ended")

    yield* Tenant.transact(Admin.workflows.remove("Checkout", (yield* order.state)!.executionId, { force: true }))
    yield* Stream.runDrain(Stream.takeWhile(order.changes, (state) => state?.status === "paying"))
    yield* assertClose(0, "The payment will be given back.")
    yield* Effect.promise(() => refunded.promise)
    assert.strictEqual(shop.cents, 0)
  }).pipe(
    Effect.provide(Layer.provide(Layer.merge(shop.httpProcess, worker), [store, Logger.layer([])])),
    Effect.runPromise
  )
})
