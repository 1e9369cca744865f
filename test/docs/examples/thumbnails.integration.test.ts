/** Runs the background jobs example from the command line, as a user would. */
import { execFileSync } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import sharp from "sharp"
import { assert, test } from "vitest"
import { temporaryFolder } from "../../support/temporary.ts"

const root = path.join(import.meta.dirname, "../../..")
const pictures = ["hills", "mandelbrot", "pond", "tiles"]

test("the thumbnails example resizes every image and ends with full progress bars", async () => {
  const folder = temporaryFolder()
  const run = () =>
    execFileSync(process.execPath, [
      "examples/thumbnails/main.ts",
      path.join(folder, "out"),
      path.join(folder, "jobs.db")
    ], { cwd: root, encoding: "utf8" })
  const expected = [
    "4 images, 3 thumbnails each",
    ...pictures.map((name) => `${`${name}.png`.padEnd(16)} [####################] 100 %  finished`),
    "12 thumbnails created",
    ""
  ].join("\n")
  assert.strictEqual(run(), expected)
  for (const name of pictures) {
    for (const width of [64, 128, 256]) {
      const { format, height, width: found } = await sharp(path.join(folder, "out", `${name}-${width}.png`)).metadata()
      assert.deepStrictEqual([format, found, height], ["png", width, width * 3 / 4])
    }
  }
  // A second run on the same store resubmits the existing jobs.
  fs.rmSync(path.join(folder, "out"), { recursive: true })
  assert.strictEqual(run(), expected)
})
