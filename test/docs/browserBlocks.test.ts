/** Runs the JavaScript blocks of the documentation, which are for a browser, with stand-ins for the browser's objects. */
import * as vm from "node:vm"
import { assert, it } from "vitest"
import { documents } from "./programs.ts"

for (const block of documents.filter(({ language }) => language === "js")) {
  it(`the browser code at ${block.location} keeps what it has received while it reconnects`, () => {
    const sources: Array<EventSource> = []
    class EventSource extends EventTarget {
      static readonly CLOSED = 2
      readonly readyState = EventSource.CLOSED
      onmessage?: (event: { data: string }) => void
      onerror?: () => void
      constructor() {
        super()
        sources.push(this)
      }
    }
    let shown = ""
    vm.runInNewContext(block.code, {
      EventSource,
      setTimeout: (run: () => void) => run(),
      output: { append: (text: string) => shown += text, replaceChildren: () => shown = "" },
      render: ({ text }: { text: string }) => shown = text
    })
    for (const [index, text] of ["first", "second"].entries()) {
      assert.lengthOf(sources, index + 1)
      sources[index]!.dispatchEvent(new Event("open"))
      sources[index]!.onmessage!({ data: JSON.stringify({ text }) })
      sources[index]!.onerror!()
      assert.strictEqual(shown, text)
    }
  })
}
