database: true
greeting: hello
node: pi-2
