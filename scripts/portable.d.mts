export declare const readText: (file: string | URL, encoding?: BufferEncoding) => string
