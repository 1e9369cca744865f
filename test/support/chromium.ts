/**
 * Starts a headless Chromium for tests. The executable is `CHROMIUM`, or one of the usual names on the PATH. Background
 * networking is disabled, and the profile is in a temporary folder.
 */
import { it } from "@effect/vitest"
import * as fs from "node:fs"
import * as path from "node:path"
import { type Browser, chromium } from "playwright-core"
import { afterAll } from "vitest"

const EXECUTABLE_NAMES = ["chromium", "chromium-browser", "google-chrome", "google-chrome-stable"]

const FLAGS = [
  "--headless",
  "--no-sandbox",
  "--disable-gpu",
  "--disable-quic",
  "--no-first-run",
  "--disable-background-networking",
  "--disable-component-update",
  "--disable-sync"
]

const executablePath = process.env["CHROMIUM"] ??
  EXECUTABLE_NAMES.flatMap((name) =>
    (process.env["PATH"] ?? "").split(path.delimiter).map((folder) => path.join(folder, name))
  )
    .find((file) => fs.existsSync(file))

/** The reason why browser tests are skipped, or `undefined` if Chromium was found. */
export const skipReason = executablePath === undefined
  ? "Chromium was not found. Install it (apt-get install chromium), or set CHROMIUM to its path"
  : undefined

/** Starts a browser for the tests of the current file. Playwright creates a new profile and removes it afterwards. */
export const startBrowser = async (): Promise<Browser> => {
  const browser = await chromium.launch({ executablePath: executablePath!, args: FLAGS })
  afterAll(() => browser.close())
  return browser
}

/** Defines browser tests. If Chromium is missing, defines one skipped test whose title gives the reason. */
export const inChromium = (title: string, define: () => void): void => {
  if (skipReason === undefined) return define()
  process.stdout.write(`${title}: skipped: ${skipReason}\n`)
  it.skip(`${title}: ${skipReason}`, () => {})
}
