// Finds the browser for the dashboard tests: the path in CHROMIUM, or Chromium or Chrome on the PATH.
import { existsSync } from "node:fs"
import { delimiter, join } from "node:path"

const NAMES = ["chromium", "chromium-browser", "google-chrome"]

/** The path of the browser, or `undefined` if none is installed. */
export const findChromium = (env = process.env) => {
  if (env.CHROMIUM) return existsSync(env.CHROMIUM) ? env.CHROMIUM : undefined
  const folders = (env.PATH ?? "").split(delimiter)
  return NAMES.flatMap((name) => folders.map((folder) => join(folder, name))).find((path) => existsSync(path))
}

/** The reason why browser tests are skipped, or `undefined` if they can run. */
export const whyNoBrowser = () =>
  findChromium() === undefined ? "Chromium was not found: install it, or set CHROMIUM to its path" : undefined
